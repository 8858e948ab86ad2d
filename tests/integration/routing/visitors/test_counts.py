"""The proxy's metrics and its details for `kvctl status` say what the visitors have got."""

import asyncio
import random
import socket
import struct
import time
from collections import Counter

import pytest
from aiohttp import web

from kvstore.services.proxy import proxy
from kvstore.services.proxy.responses import ABANDONED_CAUSE, RECENT_S, Responses
from kvstore.services.proxy.startup.details import recent_responses, unusable_instances
from kvstore.services.proxy.status import ProxyMetrics
from kvstore.services.proxy.upstreams import Timeouts
from kvstore.services.routing.directory import Directory
from tests.support.routing.instances import local_proxy
from tests.support.tcp_server import busy_server
from tools.launcher.waiting import until


def samples(local, name, label="class"):
    """Returns the nonzero samples of a metric, by service and `label`."""
    found = (sample for metric in ProxyMetrics(local.proxy).collect() for sample in metric.samples)
    return {
        (sample.labels["service"], sample.labels.get(label)): sample.value
        for sample in found
        if sample.name == f"kvstore_route_{name}" and sample.value
    }


async def status_of(local, path="/", **options):
    async with local.client.get(path, **options) as response:
        await response.read()
        return response.status


async def respond_with_path(request):
    return web.Response(status=int(request.path[1:]))


async def test_every_response_is_counted_once_whichever_instances_come_and_go():
    rng, seen = random.Random(1), Counter()
    async with local_proxy(respond_with_path) as local:
        working = local.instances["a"].address
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            for _ in range(80):
                name = rng.choice("ab")
                if address := rng.choice([working, f"127.0.0.1:{closed.getsockname()[1]}", ""]):
                    local.announce(name, address)
                elif name in local.instances:
                    local.withdraw(name)
                seen["web", f"{await status_of(local, rng.choice(['/200', '/404', '/500'])) // 100}xx"] += 1
        assert samples(local, "responses_total") == seen and len(seen) == 3
        assert samples(local, "failed_requests_total") == {("web", None): seen["web", "5xx"]}
        assert samples(local, "response_duration_seconds_bucket", "le")["web", "+Inf"] == 80
        assert recent_responses(local.proxy, time.monotonic())["web"][:2] == (80, seen["web", "5xx"])
        assert recent_responses(local.proxy, time.monotonic() + RECENT_S + 1) == {}


async def test_unknown_hosts_share_one_series():
    async with local_proxy(only_service="") as local:
        local.proxy.update(Directory(), set())
        assert {await status_of(local, headers={"Host": f"{name}.example"}) for name in "abc"} == {404}
        assert samples(local, "responses_total") == {("", "4xx"): 3}


async def test_an_error_of_the_application_leaves_its_instance_usable():
    async with local_proxy(respond_with_path) as local:
        assert [await status_of(local, path) for path in ("/500", "/200")] == [500, 200]
        cause = "the application responded with status 500"
        assert recent_responses(local.proxy, time.monotonic()) == {"web": (2, 1, cause)}
        assert unusable_instances(local.proxy) == {}


EVENTS = b"Content-Type: text/event-stream\r\n"


@pytest.mark.parametrize(
    "rest",
    [
        b"Content-Length: 500000\r\n\r\nbegun",
        b"Transfer-Encoding: chunked\r\n\r\n5\r\nbegun\r\n",
        EVENTS + b"Transfer-Encoding: chunked\r\n\r\n5\r\nbegun\r\n",
    ],
)
@pytest.mark.parametrize("ending", ["crash", "deployment", "visitor"])
async def test_a_response_that_breaks_off_has_failed(monkeypatch, rest, ending):
    monkeypatch.setattr(proxy, "PATIENCE_S", 0)
    is_over = asyncio.Event()

    async def begin(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n" + rest)
        await is_over.wait()

    async with local_proxy(begin) as local:
        reader, writer = await local.connect()
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await reader.readuntil(b"begun")
        if ending == "deployment":
            local.drain("a")
        if ending == "visitor":
            reset(writer)
        else:
            is_over.set()
        _, failed, cause = (await until(lambda: recent_responses(local.proxy, time.monotonic())))["web"]
        has_failed = ending == "crash" or (ending == "deployment" and EVENTS not in rest)
        assert failed == has_failed == ("broke off" in cause)
        is_over.set()
        writer.close()


def reset(writer):
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.close()


@pytest.mark.parametrize(
    ("patience_s", "rest", "expected"),
    [(0, b"\r\n", 1), (3600, b"\r\n", 0), (0, b"Content-Length: 500000\r\n\r\nupload", 0)],
)
async def test_a_visitor_who_gives_up_counts_only_after_waiting(monkeypatch, patience_s, rest, expected):
    monkeypatch.setattr(proxy, "PATIENCE_S", patience_s)
    has_arrived = asyncio.Event()

    async def hang(reader, _):
        await reader.readuntil(b"\r\n\r\n")
        has_arrived.set()
        await reader.read()

    async with local_proxy(hang) as local:
        _, writer = await local.connect()
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\n" + rest)
        await has_arrived.wait()
        reset(writer)
        counts = await until(lambda: recent_responses(local.proxy, time.monotonic()))
        assert counts == {"web": (1, expected, ABANDONED_CAUSE * expected)}
        assert sum(samples(local, "abandoned_requests_total").values()) == expected


def test_long_polls_do_not_hide_the_cause_of_a_recent_failure():
    responses = Responses()
    responses.mark_failed("cannot connect", 0.0)
    responses.mark_abandoned(RECENT_S - 1)
    assert responses.cause == "cannot connect"
    responses.mark_abandoned(RECENT_S + 1)
    assert responses.cause == ABANDONED_CAUSE


@pytest.mark.slow
async def test_an_unreachable_instance_is_reported_until_it_accepts_even_without_requests():
    with busy_server() as (server, address):
        async with local_proxy(timeouts=Timeouts(connect_s=0.05)) as local:
            local.announce("a", address, host="host2")
            visit = asyncio.create_task(status_of(local))
            (problem,) = (await until(lambda: unusable_instances(local.proxy))).values()
            assert f"cannot connect to {address}" in problem and not visit.done()
            visit.cancel()
            counts = await until(lambda: recent_responses(local.proxy, time.monotonic()))
            assert counts == {"web": (1, 1, f"cannot connect to {address} on host2")}
            assert samples(local, "responses_total") == {("web", "aborted"): 1}
            server.listen(10)
            await until(lambda: not unusable_instances(local.proxy), "the proxy notices the repair")


def test_the_recent_counts_cover_the_last_five_minutes():
    rng, responses, history, now = random.Random(1), Responses(), [], 0.0
    for _ in range(1000):
        now += rng.choice([0.1, 0.1, 3.0, 12.0, 12.0, 400.0 * (rng.random() < 0.05)])
        responses.add(2, 0.01, now)
        if has_failed := rng.random() < 0.3:
            responses.mark_failed("cause", now)
        history.append((now, has_failed))
        asked_at = now + rng.choice([0.0, 200.0])
        count, failed = responses.recent(asked_at)
        ages = [asked_at - at for at, _ in history]
        assert sum(age <= RECENT_S - 10 for age in ages) <= count <= sum(age <= RECENT_S for age in ages)
        assert failed == sum(has_failed for _, has_failed in history[len(history) - count :])
