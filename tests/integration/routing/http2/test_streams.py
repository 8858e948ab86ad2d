"""Streams are routed, limited, timed out and finished independently of the others on their connection."""

import asyncio

import pytest
from ngh2 import ErrorCode, Setting

from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.proxy.client import LINGERING_S
from kvstore.services.proxy.upstreams import Timeouts
from kvstore.services.routing.directory import Directory
from tests.integration.routing.http2.site import DATA, HOSTS
from tests.support.routing.instances import instance, name_responder
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow

both_stops = pytest.mark.parametrize("is_supervised", [False, True])


async def test_a_connection_that_is_reused_for_another_host_reaches_that_host(start):
    site = await start(only_service="")
    async with http_server(name_responder("shop")) as shop, http_server(name_responder("blog")) as blog:
        services = {"shop": [instance("a", shop)], "blog": [instance("b", blog)]}
        routes = RouteTable([Claim(name, parse_route(f"{name}.example"), 1) for name in services])
        site.local.proxy.update(Directory(services, routes), set(services))
        client = await site.connect()
        assert [(await client.request(host=host).closed()).body for host in HOSTS] == [b"shop", b"blog"]
        assert (await client.request(host="other.example").closed()).status == 404


async def test_a_window_that_opens_is_progress_and_one_that_stays_closed_is_not(start):
    client = await (await start(timeouts=Timeouts(read_s=0.8))).connect()
    stalled = [client.request(f"/bytes/{size}", is_paused=True) for size in (65_536, len(DATA))]
    steady = client.request("/bytes/160000", is_paused=True)
    await client.read_slowly(steady)
    assert steady.body == DATA[:160_000]
    assert [reply.error_code for reply in stalled] == [ErrorCode.INTERNAL_ERROR] * 2


async def test_a_stalled_upload_gets_408_and_its_stream_is_closed(start):
    client = await (await start(timeouts=Timeouts(read_s=0.3))).connect()
    reply = await client.request("/", [("content-length", "5")], has_body=True).closed()
    assert (reply.status, reply.is_complete, reply.error_code) == (408, True, ErrorCode.NO_ERROR)


async def test_a_reset_cancels_one_request_and_a_disconnect_cancels_all(start):
    site = await start()
    client, proxy = await site.connect(), site.local.proxy
    replies = [client.request("/events") for _ in range(3)]
    await until(lambda: all(reply.body for reply in replies))
    assert proxy.multiplexed_count == 2
    client.codec.reset_stream(replies[0].id)
    client.flush()
    await until(lambda: len(proxy.busy_connections) == 2)
    client.transport.abort()
    await until(lambda: not (proxy.busy_connections or proxy.connections or proxy.multiplexed_count))


async def test_the_limit_on_descriptors_counts_streams(start):
    site = await start()
    client, site.local.proxy.max_descriptors = await site.connect(), 40
    replies = [client.request("/events") for _ in range(60)]
    await until(lambda: all(reply.status for reply in replies))
    statuses = [reply.status for reply in replies]
    assert set(statuses) == {200, 503} and statuses.count(200) < 40


async def test_the_limit_on_memory_counts_streams(start):
    client = await (await start(max_memory_bytes=1 << 20)).connect()
    assert (await client.request(f"/bytes/{len(DATA)}").closed()).body == DATA
    for _ in range(100):
        client.request(f"/bytes/{len(DATA)}", is_paused=True)
    await until(client.transport.is_closing)


async def test_a_login_that_needs_its_own_connection_moves_to_http1(start):
    client, path = await (await start()).connect(), "/status/401?WWW-Authenticate=NTLM"
    assert (await client.request(path).closed()).status == 401
    reply = await client.request(path, [("authorization", "NTLM abc")]).closed()
    assert (reply.status, reply.error_code) == (0, ErrorCode.HTTP_1_1_REQUIRED)


@both_stops
async def test_a_graceful_stop_finishes_streams(start, is_supervised):
    site = await start(stop_timeout_s=600.0, is_supervised=is_supervised)
    client, idle = await site.connect(), await site.connect()
    await idle.request().closed()
    waiting, download = client.request("/slow"), client.request("/bytes/130000", is_paused=True)
    await until(lambda: download.body)
    stop = asyncio.create_task(site.local.listener.stop())
    site.may_finish.set()
    await client.read_slowly(download)
    await asyncio.wait_for(stop, LINGERING_S - 1)  # This client does not close the connection after GOAWAY.
    assert (waiting.status, download.body) == (200, DATA[:130_000])
    await until(lambda: client.goaways)
    assert client.goaways == [download.id]
    await until(lambda: idle.goaways[-1:] == [1])


async def test_a_supervised_proxy_sends_no_goaway_while_it_accepts_connections(start):
    site = await start(stop_timeout_s=600.0, is_supervised=True)
    client, slow = await site.connect(), (await site.connect()).request("/slow")
    await until(lambda: site.local.proxy.busy_connections)
    stop = asyncio.create_task(site.local.listener.stop())
    for _ in range(3):
        assert (await client.request().closed()).status == 200
    assert not client.goaways
    site.may_finish.set()
    await asyncio.wait_for(stop, 10)
    assert (await slow.closed()).status == 200


async def test_a_connection_that_stays_busy_during_a_stop_gets_goaway(start):
    site = await start(stop_timeout_s=600.0, idle_grace_s=0.0)
    client = await site.connect()
    slow = client.request("/slow")
    await until(lambda: site.local.proxy.busy_connections)
    stop = asyncio.create_task(site.local.listener.stop())
    async with asyncio.timeout(10):
        while not client.goaways:
            assert (await client.request().closed()).status == 200
    site.may_finish.set()
    await asyncio.wait_for(stop, 10)
    assert (await slow.closed()).status == 200


async def test_a_malformed_request_gets_400_and_leaves_the_connection_usable(start):
    client = await (await start()).connect()
    client.codec.update_settings({Setting.HEADER_TABLE_SIZE: 100})
    for value, status in (("a ", 400), ("a", 200), (" " + "a" * 20_000, 400), ("a", 200)):
        assert (await client.request("/", [("x", value)]).closed()).status == status


async def test_an_event_stream_does_not_delay_a_restart(start):
    site = await start(stop_timeout_s=600.0, is_supervised=True)
    events = (await site.connect()).request("/events")
    await until(lambda: events.body)
    await asyncio.wait_for(site.local.listener.stop(), 10)
    assert (await events.closed()).is_complete


@both_stops
async def test_a_graceful_stop_waits_for_a_client_that_reads_its_socket_slowly(start, is_supervised):
    site = await start(stop_timeout_s=600.0, is_supervised=is_supervised)
    download = asyncio.create_task(site.curl(f"/bytes/{len(DATA)}", "--http2", "--limit-rate", "1500k"))
    await until(lambda: site.local.proxy.services["web"].request_count)
    await asyncio.wait_for(site.local.listener.stop(), 30)
    assert await download == (0, DATA)


@pytest.mark.parametrize("headers", [[("content-length", "5")], []], ids=["buffered", "streamed"])
async def test_an_upload_may_wait_while_the_client_sends_another(start, headers):
    client = await (await start(timeouts=Timeouts(read_s=1.0))).connect()
    active, waiting = client.request("/", has_body=True), client.request("/", headers, has_body=True)
    for _ in range(50):
        client.codec.send_data(active.id, bytes(4096))
        client.flush()
        await asyncio.sleep(0.05)
    assert not waiting.status
    for reply in (active, waiting):
        client.codec.send_data(reply.id, b"hello", end_stream=True)
        client.flush()
        assert (await reply.closed()).status == 200


async def test_a_quiet_event_stream_outlasts_the_timeout(start):
    site = await start(timeouts=Timeouts(read_s=0.2))
    reply = (await site.connect()).request("/events")
    await until(lambda: reply.body)
    await asyncio.sleep(0.6)
    assert reply.error_code is None
