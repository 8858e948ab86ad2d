"""Idle connections count with what they hold, and make room for active visitors."""

import asyncio
from unittest.mock import Mock

import aiohttp
import pytest

from kvstore.services.proxy.clients import MIN_IDLE_S, Clients
from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.headers import NO_PROXIES
from kvstore.services.proxy.http2.malformed import PendingHeads
from tests.support.routing import raw_http2 as h2
from tools.launcher.certificates import client_context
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


async def test_a_tls_connection_counts_at_most_80_kib_after_many_small_messages(start):
    site = await start()
    connector = aiohttp.TCPConnector(ssl=client_context(site.ca_file))
    async with aiohttp.ClientSession(connector=connector) as session:
        for _ in range(20):
            async with session.get(site.url + "/bytes/1000", headers={"Cookie": "x" * 1000}) as response:
                await response.read()
        (connection,) = site.local.proxy.connections
        assert connection.memory_bytes() <= 80 << 10


async def test_idle_connections_are_searched_only_if_memory_is_short():
    clients, connection = Clients(NO_PROXIES), Mock(Connection, is_evicted=False)
    connection.memory_bytes.return_value, connection.idle_s.return_value = 1 << 19, MIN_IDLE_S
    clients.max_memory_bytes = 1 << 20
    client = clients.add(connection, "127.0.0.1")
    await until(lambda: connection.memory_bytes.called)
    assert not clients.could_exhaust_memory(1) and not connection.idle_s.called
    assert not clients.could_exhaust_memory(3) and clients.could_exhaust_memory(4)
    clients.remove(connection, client)


def test_headers_and_trailers_count_until_their_last_byte():
    heads, end_headers = PendingHeads(), 0x4
    heads.scan(h2.PREFACE)
    block = h2.frame(h2.HEADERS, 0, 1, bytes(2000)) + h2.frame(h2.CONTINUATION, end_headers, 1, bytes(20))
    for _ in range(2):
        for count, byte in enumerate(block, 1):
            heads.scan(bytes([byte]))
            assert heads.is_in_block() == (count < len(block))
