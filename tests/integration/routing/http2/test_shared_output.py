"""All TLS sessions share one output buffer, but no session gets the bytes of another.

A foreign byte would fail a client's check of the record, so each intact response proves that none has arrived."""

import asyncio
import contextlib
import random
import ssl

import pytest

from kvstore.services.proxy import tls
from tests.integration.routing.http2.site import DATA, HOSTS
from tools.launcher.certificates import client_context

GARBLED_RECORD = b"\x17\x03\x03\x00\x20" + bytes(32)


async def visit(site, seed, before_each_step):
    """Downloads a response, unless the seed breaks the session at one of its steps. Returns whether it was intact."""
    generator, incoming, outgoing = random.Random(seed), ssl.MemoryBIO(), ssl.MemoryBIO()
    context = client_context(site.ca_file)
    context.maximum_version = generator.choice((ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3))
    session = context.wrap_bio(incoming, outgoing, server_hostname=HOSTS[0])
    size, steps_to_fault = generator.choice((1, 20_000, 600_000)), generator.choice((0, 1, 2, 3, -1, -1, -1))
    request, response = b"GET /bytes/%d HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n" % size, b""
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    with contextlib.closing(writer):
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                session.do_handshake()
                request = request[session.write(request) :] if request else b""
                while part := session.read(1 << 16):
                    response += part
                assert response.endswith(b"\r\n\r\n" + DATA[:size])
                return True
            before_each_step()
            if steps_to_fault == 0:
                writer.write(generator.choice((GARBLED_RECORD, outgoing.read()[:-3] + bytes(3), b"")))
                return False
            steps_to_fault -= 1
            writer.write(outgoing.read())
            data = await reader.read(1 << 16)
            assert data, "the proxy has closed an intact session"
            incoming.write(data)


@pytest.mark.slow
@pytest.mark.parametrize("has_leftovers", [False, True])
async def test_broken_sessions_do_not_affect_the_others(start, has_leftovers):
    """With `has_leftovers`, the buffer is as an error on any other path could leave it."""

    def before_each_step():
        if has_leftovers:
            tls._OUTGOING.write(b"the output of another session")
        else:
            assert not tls._OUTGOING.pending

    site = await start()
    tls._clear_output()
    intact = await asyncio.gather(*(visit(site, seed, before_each_step) for seed in range(120)))
    assert 30 < sum(intact) < 100
