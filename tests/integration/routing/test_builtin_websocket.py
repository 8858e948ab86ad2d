"""WebSockets through the built-in proxy: forwarding of messages and control frames, and closing of connections."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
from aiohttp import WSMsgType, web

from kvstore.services.proxy.upstreams import Timeouts
from tests.support.routing.instances import local_proxy
from tools.launcher.waiting import until


@dataclass(slots=True)
class Echo:
    """An instance that echoes messages. `closed` records the close code of each of its WebSockets."""

    closed: list[int | None] = field(default_factory=list)

    async def __call__(self, request):
        if request.raw_path == "/refused":
            return web.Response(status=403, text="not you", headers={"X-Why": "because"})
        socket = web.WebSocketResponse(protocols=("chat.v2", "chat.v1"), autoping=False, max_msg_size=0)
        await socket.prepare(request)
        try:
            async for message in socket:
                if message.type is WSMsgType.PING:
                    await socket.pong(b"instance:" + message.data)
                elif message.type is WSMsgType.BINARY:
                    await socket.send_bytes(message.data)
                elif message.data == "close me":
                    await socket.close(code=4002, message=b"as you wish")
                elif message.data == "die":
                    request.transport.abort()
                else:
                    await socket.send_str(message.data)
        finally:
            self.closed.append(socket.close_code)
        return socket


@asynccontextmanager
async def proxy_with_echo(**options):
    echo = Echo()
    async with local_proxy(echo, **options) as local:
        yield local, echo


async def until_closed(echo, code):
    await until(lambda: echo.closed == [code], f"the instance's websocket ends with {code}: {echo.closed}")


@pytest.mark.parametrize("compress", [0, 15])
async def test_websocket_messages_of_any_size(compress):
    async with proxy_with_echo() as (local, echo):
        async with local.client.ws_connect("/", compress=compress, max_msg_size=0) as socket:
            # the client and the instance negotiate compression end to end
            assert bool(socket.compress) == bool(compress)
            await socket.send_str("hello")
            assert await socket.receive_str() == "hello"
            for size in (0, 125, 126, 65535, 65536, 5_000_000):
                data = b"\x01\x02\x03\x04" * (size // 4)
                await socket.send_bytes(data)
                assert await socket.receive_bytes() == data
        await until_closed(echo, 1000)


async def test_subprotocols_pings_and_close_codes_are_forwarded():
    async with proxy_with_echo() as (local, echo):
        async with local.client.ws_connect("/", protocols=("x", "chat.v1"), autoping=False) as socket:
            assert socket.protocol == "chat.v1"
            await socket.ping(b"p")
            message = await socket.receive()
            assert (message.type, message.data) == (WSMsgType.PONG, b"instance:p")
            await socket.send_str("close me")
            message = await socket.receive()
            assert (message.type, message.data, message.extra) == (WSMsgType.CLOSE, 4002, "as you wish")
        # aiohttp reports 1000 on the side that initiated the close, with or without a proxy.
        await until_closed(echo, 1000)
        echo.closed.clear()
        async with local.client.ws_connect("/") as socket:
            await socket.close(code=4001, message=b"bye")
        await until_closed(echo, 4001)


async def test_refused_handshake_is_forwarded():
    async with proxy_with_echo() as (local, _):
        headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
        headers["Sec-WebSocket-Key"] = "dGhlIHNhbXBsZSBub25jZQ=="
        async with local.client.get("/refused", headers=headers) as response:
            assert (response.status, await response.text()) == (403, "not you")
            assert response.headers["X-Why"] == "because"
            assert response.headers["Connection"] == "close"


async def test_end_of_one_side_closes_the_other():
    async with proxy_with_echo() as (local, echo):
        async with local.client.ws_connect("/") as socket:
            await socket.send_str("die")
            message = await socket.receive()
            assert message.type in (WSMsgType.CLOSED, WSMsgType.ERROR, WSMsgType.CLOSING)
            assert socket.close_code == 1006
        await until(lambda: len(echo.closed) == 1, "the instance closes the WebSocket")
        echo.closed.clear()
        socket = await local.client.ws_connect("/")
        await socket.send_str("hello")
        assert await socket.receive_str() == "hello"
        socket._response.connection.transport.abort()
        await until(lambda: len(echo.closed) == 1, "the instance notices the disconnect")
        await until(lambda: local.proxy.busy_connections == set(), "the proxy releases the connection")


@pytest.mark.slow
@pytest.mark.parametrize("action", ["drain", "withdraw", "stop"])
async def test_both_ends_get_code_1001_at_the_limit(action):
    """The WebSocket keeps working until the drain or stop timeout expires."""
    async with proxy_with_echo(timeouts=Timeouts(drain_s=0.8), stop_timeout_s=0.8) as (local, echo):
        async with local.client.ws_connect("/") as socket:
            if action == "stop":
                stop_task = asyncio.ensure_future(local.listener.stop())
            else:
                getattr(local, action)("a")
            await socket.send_str("still here")
            assert await socket.receive_str() == "still here"
            message = await socket.receive()
            assert (message.type, message.data) == (WSMsgType.CLOSE, 1001)
        await until_closed(echo, 1001)
        if action == "stop":
            await stop_task


@pytest.mark.slow
async def test_cancelled_drain_closes_no_websocket():
    async with (
        proxy_with_echo(timeouts=Timeouts(drain_s=0.8)) as (local, _),
        local.client.ws_connect("/") as socket,
    ):
        local.drain("a")
        local.announce("a", local.instances["a"].address)
        await asyncio.sleep(1.0)  # longer than the drain timeout
        await socket.send_str("still here")
        assert await socket.receive_str() == "still here"


@pytest.mark.slow
async def test_close_frame_is_sent_between_fragments():
    """The close frame is sent between two frames of a message. A client that does not read does not delay the close."""

    async def flood(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        while True:
            await socket.send_bytes(b"x" * 100_000)

    async with (
        local_proxy(flood, timeouts=Timeouts(drain_s=0.2)) as local,
        local.client.ws_connect("/") as socket,
        local.client.ws_connect("/"),
    ):
        local.drain("a")
        while (message := await socket.receive()).type is WSMsgType.BINARY:
            assert len(message.data) == 100_000
        assert (message.type, message.data) == (WSMsgType.CLOSE, 1001)
        await until(lambda: local.proxy.busy_connections == set(), "the proxy releases both connections")
