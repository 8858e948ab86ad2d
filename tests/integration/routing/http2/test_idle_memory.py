"""Idle connections count with what they hold, and make room for active visitors."""

import asyncio

import pytest

from kvstore.services.routing.builtin.clients import MIN_IDLE_S
from kvstore.services.routing.builtin.http2.malformed import PendingHeads
from tests.support.routing import raw_http2 as h2
from tools.launcher.waiting import until


@pytest.mark.slow
async def test_the_oldest_idle_connections_get_goaway_and_no_request_fails(start):
    site, now = await start(), asyncio.get_running_loop().time
    proxy, idle = site.local.proxy, [await site.connect() for _ in range(30)]
    for client in idle:
        await client.request("/bytes/1").closed()
    await until(lambda: all(one.idle_s(now()) > MIN_IDLE_S for one in proxy.connections))
    proxy.clients.max_memory_bytes = sum(one.memory_bytes() for one in proxy.connections)
    assert proxy.clients.max_memory_bytes < len(idle) * 100_000
    visitor = await site.connect()
    for reply in [visitor.request("/bytes/100000") for _ in range(4)]:
        assert len((await reply.closed()).body) == 100_000
    await until(lambda: idle[0].goaways)
    assert (await idle[-1].request("/bytes/1").closed()).status == 200
    assert proxy.clients.out_of_memory_at < 0


def test_headers_and_trailers_count_until_their_last_byte():
    heads, end_headers = PendingHeads(), 0x4
    heads.scan(h2.PREFACE)
    block = h2.frame(h2.HEADERS, 0, 1, bytes(2000)) + h2.frame(h2.CONTINUATION, end_headers, 1, bytes(20))
    for _ in range(2):
        for count, byte in enumerate(block, 1):
            heads.scan(bytes([byte]))
            assert heads.is_in_block() == (count < len(block))
