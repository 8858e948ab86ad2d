"""An exception in the proxy is logged and answered, unless the client's disconnect has caused it."""

import asyncio
import logging
import socket
import struct

import pytest

from kvstore.services.proxy.listener import Listener
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.service import Options
from kvstore.shared.system.listening import listen
from tests.support.routing.instances import local_proxy, name_responder, read_head
from tools.launcher.waiting import until


def errors(caplog):
    return [record.exc_info[0] for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize("error", [RuntimeError, ConnectionResetError, TimeoutError])
@pytest.mark.parametrize("is_half_closed", [False, True])
async def test_an_exception_is_logged_and_answered(caplog, error, is_half_closed):
    async def intercept(exchange, is_routed):
        await until(lambda: exchange.request.connection.is_ended == is_half_closed)
        raise error

    listener = Listener(BuiltinProxy("web", Options(), intercept_plain=intercept), stop_timeout_s=0.0)
    await listener.start(listen([("127.0.0.1", 0)]))
    reader, writer = await asyncio.open_connection(*listener.address.split(":"))
    try:
        writer.write(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
        if is_half_closed:
            writer.write_eof()
        assert (await read_head(reader)).startswith(b"HTTP/1.1 500 ")
    finally:
        writer.close()
        await listener.stop()
    assert errors(caplog) == [error]


async def test_a_client_that_resets_its_upload_is_not_logged(caplog):
    async with local_proxy(name_responder("a")) as local:
        _, writer = await local.connect()
        writer.write(b"POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 10\r\n\r\n12345")
        await until(lambda: local.proxy.busy_connections)
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
        writer.transport.abort()
        await until(lambda: not local.proxy.busy_connections)
    assert errors(caplog) == []
