"""A connection's streams share one memory budget, and a slow client or instance is slowed down instead of cut off."""

import asyncio
import math

import aiohttp
import pytest
from ngh2 import ErrorCode

from kvstore.services.proxy.clients import CHECK_S
from kvstore.services.proxy.http2 import admission
from kvstore.services.proxy.http2.budget import BUDGET_BYTES, MIN_READ_BYTES
from kvstore.services.proxy.http2.codec import STREAM_WINDOW_BYTES
from kvstore.services.proxy.http2.stream import RESPONSE_S, active_streams
from kvstore.services.proxy.upstreams import Timeouts
from tests.integration.routing.http2.site import DATA, digest
from tools.launcher.certificates import client_context
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow


def only_session(site):
    [connection] = site.local.proxy.connections
    return connection._http2


async def connect_without_windows(site):
    client = await site.connect()
    client.set_initial_window(0)
    return client


@pytest.mark.parametrize("size", [60_000, 200_000], ids=["short", "long"])
async def test_unread_responses_stay_within_the_budget_and_block_no_other(start, size):
    site = await start(max_memory_bytes=1 << 30)
    client = await connect_without_windows(site)
    replies = [client.request(f"/bytes/{size}") for _ in range(60)]
    await until(lambda: all(reply.status for reply in replies))
    download = client.request("/bytes/300000")
    await until(lambda: download.status)
    client.open_window(download)
    assert (await download.closed()).body == DATA[:300_000]

    streams = only_session(site).streams.values()
    instances = [connection for upstream in site.local.proxy.upstreams for connection in upstream.pool._open]
    held_bytes = sum(stream.unsent_bytes() for stream in streams) + sum(
        len(each.buffer) for each in instances
    )
    assert held_bytes < BUDGET_BYTES + len(replies) * 2 * MIN_READ_BYTES

    for reply in replies[::2]:
        client.codec.reset_stream(reply.id)
    client.set_initial_window(1 << 20)
    assert all([(await reply.closed()).body == DATA[:size] for reply in replies[1::2]])
    assert only_session(site)._budget.free_bytes == BUDGET_BYTES


async def test_waiting_uploads_stay_within_the_budget_and_block_no_other(start):
    site, size = await start(), 400_000
    client = await site.connect()
    await client.request().closed()  # The client has the proxy's settings now.
    headers = [("content-length", str(size))]
    replies = [client.request("/slow", headers, method="POST", has_body=True) for _ in range(60)]
    await until(lambda: len(site.local.proxy.busy_connections) == len(replies))
    upload = client.request("/", has_body=True)
    client.send(upload, DATA[:size], is_last=True)
    assert digest(DATA[:size]).encode() in (await upload.closed()).body

    granted_bytes = sum(min(client.codec.stream_remote_window_size(reply.id), size) for reply in replies)
    assert granted_bytes < BUDGET_BYTES + len(replies) * STREAM_WINDOW_BYTES

    site.may_finish.set()
    for reply in replies[::4]:
        client.send(reply, DATA[:size], is_last=True)
        assert digest(DATA[:size]).encode() in (await reply.closed()).body
    for reply in replies:
        if not reply.is_complete:
            client.codec.reset_stream(reply.id)
    client.flush()
    await until(lambda: only_session(site)._budget.free_bytes == BUDGET_BYTES)


async def test_an_upload_waits_for_an_instance_that_does_not_read(start):
    site = await start()
    client = await site.connect()
    reply = client.request("/slow", has_body=True)
    client.send(reply, 8 * DATA, is_last=True)
    [upstream] = site.local.proxy.upstreams
    await until(lambda: any(connection.unsent_bytes() for connection in upstream.pool._open))
    await until(lambda: not client.codec.stream_remote_window_size(reply.id))
    await client.request("/bytes/1").closed()  # All that the client has sent has arrived.
    stream = only_session(site).streams[reply.id]
    assert len(stream.buffer) + sum(each.unsent_bytes() for each in upstream.pool._open) < BUDGET_BYTES
    site.may_finish.set()
    assert digest(8 * DATA).encode() in (await reply.closed()).body


async def test_a_short_chunked_response_does_not_wait_behind_later_ones(start):
    client = await connect_without_windows(await start())
    replies = [client.request(path) for path in ("/bytes/200000", "/chunks", "/bytes/30000")]
    await until(lambda: all(reply.status for reply in replies))
    client.set_initial_window(1 << 20)
    await replies[0].closed()
    assert list(dict.fromkeys(client.data_order)) == [replies[1].id, replies[2].id, replies[0].id]


@pytest.mark.parametrize("limit", ["stream", "connection"])
async def test_a_client_with_a_large_window_gets_time_to_read_it(start, limit):
    timeout_s, window_bytes = 0.2, 8 * STREAM_WINDOW_BYTES
    site = await start(timeouts=Timeouts(read_s=timeout_s))
    client = await site.connect(window_bytes if limit == "connection" else 1 << 30)
    client.set_initial_window(window_bytes if limit == "stream" else 1 << 30)
    reply = client.request(f"/bytes/{len(DATA)}", is_paused=True)
    await until(lambda: len(reply.body) == window_bytes)
    await asyncio.sleep(4 * timeout_s)
    assert reply.error_code is None
    assert (await reply.closed()).error_code == ErrorCode.INTERNAL_ERROR


async def test_paused_downloads_leave_the_budget_to_others(start):
    site = await start()
    client = await site.connect()
    replies = [client.request("/bytes/200000", is_paused=True) for _ in range(60)]
    await until(lambda: all(len(reply.body) == STREAM_WINDOW_BYTES for reply in replies))
    assert only_session(site)._budget.free_bytes > BUDGET_BYTES // 2


@pytest.mark.parametrize(("size", "is_last"), [(1_000_000, True), (100, False)], ids=["finished", "idle"])
async def test_an_upload_that_the_instance_has_read_holds_no_budget(start, size, is_last):
    site = await start()
    client = await site.connect()
    client.send(client.request(f"/process/{size}", has_body=True), DATA[:size], is_last)
    await until(site.is_processing.is_set)
    await until(lambda: only_session(site)._budget.free_bytes == BUDGET_BYTES)
    assert only_session(site).streams


@pytest.fixture
async def small(start, monkeypatch):
    """A site whose proxy has memory for fewer than 50 stalled responses."""
    monkeypatch.setattr(admission, "_warned_at", -math.inf)
    return await start(max_memory_bytes=16 << 20)


async def fill(site, path):
    """Opens 54 requests, on so many connections that none is delayed. Returns the clients."""
    clients = [await site.connect() for _ in range(9)]
    for client in 6 * clients:
        client.request(path, is_paused=True)
    await until(lambda: len(site.local.proxy.busy_connections) == 54)
    return clients


async def is_page_delayed(site, caplog):
    client = await site.connect()
    replies = [client.request() for _ in range(20)]
    assert all([(await reply.closed()).status == 200 for reply in replies])
    return "delaying HTTP/2 requests" in caplog.text


@pytest.mark.parametrize("path", ["/slow", "/events?padding=65500"])
async def test_idle_streams_delay_no_request(small, caplog, path):
    await fill(small, path)
    await asyncio.sleep(RESPONSE_S)
    now = asyncio.get_running_loop().time
    await until(lambda: not any(stream.is_active(now(), needs_window=False) for stream in active_streams))
    assert not await is_page_delayed(small, caplog)


@pytest.mark.deep
@pytest.mark.parametrize("count", [54, 160])
async def test_idle_websockets_count_with_what_they_hold(small, caplog, count):
    small.local.proxy.clients.max_memory_bytes = 10 << 20  # The page needs 6.5 MiB, and a WebSocket 38 KiB.
    connector = aiohttp.TCPConnector(limit=0, ssl=client_context(small.ca_file))
    async with aiohttp.ClientSession(connector=connector) as session:
        sockets = [await session.ws_connect(small.url + "/socket") for _ in range(count)]
        await asyncio.sleep(2 * CHECK_S)
        assert await is_page_delayed(small, caplog) == (count == 160)
        assert len(small.local.proxy.busy_connections) == len(sockets)


@pytest.mark.parametrize("are_closed", [False, True])
async def test_stalled_downloads_delay_requests_until_they_are_closed(small, caplog, are_closed):
    clients = await fill(small, "/bytes/300000")
    if are_closed:
        for client in clients:
            client.transport.abort()
        await until(lambda: not active_streams)
    else:
        await asyncio.sleep(2 * RESPONSE_S)
    assert await is_page_delayed(small, caplog) != are_closed


@pytest.fixture
async def crowded(small):
    """A site whose proxy is short of memory."""
    await fill(small, "/bytes/300000")
    small.local.proxy.services["web"].request_count = 0
    return small


async def test_a_crowded_proxy_forwards_requests_as_the_client_reads_and_starves_none(crowded):
    client = await crowded.connect()
    client.set_initial_window(1 << 30)
    client.transport.pause_reading()
    replies = [client.request(f"/bytes/{len(DATA)}") for _ in range(admission.PARALLEL_REQUESTS + 3)]
    service = crowded.local.proxy.services["web"]
    await until(lambda: service.request_count)
    await asyncio.sleep(RESPONSE_S + 3 * admission.CHECK_S)
    assert service.request_count == admission.PARALLEL_REQUESTS

    await until(lambda: service.request_count > admission.PARALLEL_REQUESTS)
    client.codec.reset_stream(replies.pop(-2).id)
    client.transport.resume_reading()
    assert all([(await reply.closed()).body == DATA for reply in replies])


@pytest.mark.parametrize(("path", "count"), [("/slow", 6), ("/bytes/200000", 6), ("/events", 36)])
async def test_requests_that_do_not_use_the_connection_delay_no_other(crowded, path, count):
    client = await crowded.connect()
    for _ in range(count):
        client.request(path, is_paused=True)
    reply = await asyncio.wait_for(client.request().closed(), admission.MAX_PAUSE_S - 0.5)
    assert reply.status == 200


async def test_a_rejected_upload_is_discarded_until_the_timeout(start):
    timeout_s, now = 1.5, asyncio.get_running_loop().time
    client = await (await start(timeouts=Timeouts(read_s=timeout_s))).connect()
    started_at, reply = now(), client.request("/status/413", has_body=True)
    async with asyncio.timeout(20):
        while reply.error_code is None:
            client.send(reply, bytes(2000))
            await asyncio.sleep(0.05)
    assert (reply.status, reply.is_complete, reply.error_code) == (413, True, ErrorCode.NO_ERROR)
    assert now() - started_at >= timeout_s


async def test_a_rejected_upload_that_pauses_is_reset_before_the_timeout(start):
    client = await (await start(timeouts=Timeouts(read_s=600.0))).connect()
    reply = await client.request("/status/413", has_body=True).closed()
    assert (reply.status, reply.error_code) == (413, ErrorCode.NO_ERROR)
