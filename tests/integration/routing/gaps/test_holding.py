"""A short gap delays requests instead of failing them, and no POST is delivered twice."""

import asyncio
import socket
import struct

import pytest
import uvloop

from kvstore.catalog import address_guard
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.proxy.ejection import EjectionPolicy
from kvstore.services.proxy.holding.listed import Phase, RouteState
from kvstore.services.proxy.holding.moved import MovedRoutes
from kvstore.services.proxy.holding.requests import MAX_BYTES, MAX_REQUESTS, HeldRequests
from kvstore.services.proxy.messages import Request
from kvstore.services.proxy.retry import Fault, RetryBudget
from kvstore.services.proxy.upstreams import Timeouts
from kvstore.services.routing.directory import Directory
from tests.support.routing.instances import instance, local_proxy, name_responder, read_head
from tests.support.tcp_server import tcp_server
from tools.launcher.ports import free_ports
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

FOREVER_S = 3600.0
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


def send(local, method="POST", body=b"order", path="/"):
    """Returns a task whose result is the text of a successful response, or else the status."""

    async def request():
        async with (
            asyncio.timeout(20),
            local.client.request(method, path, data=body, headers={"Host": "shop.example"}) as response,
        ):
            return await response.text() if response.status == 200 else response.status

    return asyncio.create_task(request())


async def held(local, count):
    await until(lambda: local.proxy.held.count == count)


def table(owners):
    return RouteTable([Claim(owner, parse_route(route), 1) for route, owner in owners.items()])


async def respond_ok(reader, writer):
    await reader.readuntil(b"order")
    writer.write(OK)


async def test_updates_do_not_extend_the_wait_of_a_held_request():
    """Each update begins a new gap, so only the request's own limit can end its wait."""
    refusing = f"127.0.0.1:{free_ports(1)[0]}"
    async with local_proxy(refusing, hold_s=0.3) as local:
        request = send(local)

        def update():
            local.announce("a", refusing)
            return request.done()

        await until(update, "the end of the hold")
        assert await request == 503


@pytest.mark.parametrize("loss", ["withdraw", "drain"])
async def test_requests_wait_for_the_successor(loss):
    received = []
    async with (
        http_server(name_responder("b", received)) as address,
        local_proxy(name_responder("a"), hold_s=FOREVER_S) as local,
    ):
        getattr(local, loss)("a")
        requests = [send(local, "GET", None), send(local), send(local, body=bytes(900_000))]
        await held(local, 3)
        local.announce("b", address)
        assert await asyncio.gather(*requests) == received == ["b"] * 3
        assert local.proxy.services["web"].request_count == 3


@pytest.mark.parametrize("is_announced_again", [True, False])
async def test_refused_requests_reach_a_successor_with_the_same_id_and_address(is_announced_again):
    [port] = free_ports(1)
    options = {"ejection": EjectionPolicy(5, FOREVER_S, FOREVER_S), "retry_budget": RetryBudget(0.0, 0.0)}
    async with local_proxy(f"127.0.0.1:{port}", hold_s=FOREVER_S, **options) as local:
        requests = [send(local) for _ in range(5)]
        await held(local, 5)
        async with tcp_server(respond_ok, port=port) as address:
            if is_announced_again:
                local.announce("a", address, since_ms=1)
            assert await asyncio.gather(*requests) == ["ok"] * 5


@pytest.mark.parametrize("is_listed", [True, False])
async def test_a_site_that_stays_down_gets_503_without_being_held_again(is_listed, caplog):
    async with local_proxy(f"127.0.0.1:{free_ports(1)[0]}", hold_s=0.2) as local:
        if not is_listed:
            local.withdraw("a")
        assert await send(local) == 503
        local.proxy.held.close()  # Any further attempt to hold a request is logged.
        assert await send(local) == 503
    assert "can be held" not in caplog.text


async def test_a_request_follows_its_route_and_never_falls_back_during_the_gap():
    async with (
        http_server(name_responder("home")) as home,
        http_server(name_responder("new")) as new,
        local_proxy(only_service="", hold_s=FOREVER_S) as local,
    ):

        def update(owner, **addresses):
            services = {
                name: [instance("a", address)] for name, address in {"home": home, **addresses}.items()
            }
            routes = table({"shop.example": "home"} | ({"shop.example/api": owner} if owner else {}))
            local.proxy.update(Directory(services, routes), {"home", "old", "new"})

        requests = [send(local, path="/api")]
        await held(local, 1)  # The proxy has no routes yet.
        for owner in ("old", "", "new"):
            update(owner)
            requests.append(send(local, path="/api"))
            assert await send(local) == "home"
            await held(local, len(requests))
        update("new", new=new)
        assert await asyncio.gather(*requests) == ["new"] * 4
        update("", new=new)  # A working service gives the route up.
        assert await send(local, path="/api") == "home"


def test_moving_a_route_does_not_extend_its_gap():
    moved, route = MovedRoutes(20.0), parse_route("shop.example")
    old, new, none = table({"shop.example": "old"}), table({"shop.example": "new"}), table({})
    moved.update(old, new, lambda *_: RouteState(Phase.EMPTY, 100.0), 110.0)
    moved.update(new, none, lambda *_: RouteState(Phase.EMPTY, 0.0), 115.0)
    assert [moved.match(none, "shop.example", "/", now) for now in (119.0, 120.0)] == [route, None]
    assert not moved.since


async def test_a_visitor_who_leaves_frees_the_place():
    async with local_proxy(hold_s=FOREVER_S) as local:
        request = send(local)
        await held(local, 1)
        request.cancel()
        await held(local, 0)
        assert local.proxy.held.size_bytes == 0


@pytest.mark.parametrize("is_supervised", [True, False])
async def test_a_stopping_proxy_answers_held_requests(is_supervised):
    async with local_proxy(hold_s=FOREVER_S, stop_timeout_s=0.4, is_supervised=is_supervised) as local:
        request = send(local)
        await held(local, 1)
        await local.listener.stop()
        assert await request == 503


@pytest.mark.parametrize("has_body", [True, False])
async def test_one_service_gets_half_of_the_number_and_the_memory(has_body):
    async with local_proxy(name_responder("a")) as local:
        await send(local)
        requests, request = HeldRequests(), Request(*local.proxy.connections)
        request.is_complete = not has_body

        def wait(service):
            return asyncio.create_task(requests.wait(service, request, FOREVER_S, 10**6))

        waits = [wait("a") for _ in range(MAX_REQUESTS)]
        await asyncio.sleep(0)
        used = requests.size_bytes / MAX_BYTES if has_body else requests.count / MAX_REQUESTS
        assert used == pytest.approx(0.5, abs=0.005)
        waits.append(wait("b"))
        await asyncio.sleep(0)
        requests.release_all()
        assert (await asyncio.gather(*waits))[-2:] == [False, True]
        assert (requests.count, requests.size_bytes) == (0, 0)


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize("resets", [True, False])
@pytest.mark.parametrize(
    ("method", "is_read", "expected"), [("POST", False, "b"), ("POST", True, 502), ("PUT", True, "b")]
)
def test_a_stopping_instance_closes_a_reused_connection(method, is_read, expected, resets, new_loop):
    async def scenario():
        loop = asyncio.get_running_loop()
        async with http_server(name_responder("b")) as successor, local_proxy(hold_s=FOREVER_S) as local:
            with socket.create_server(("127.0.0.1", 0)) as server:
                server.setblocking(False)
                local.announce("a", f"127.0.0.1:{server.getsockname()[1]}")
                request = send(local)
                connection, _ = await loop.sock_accept(server)
            with connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
                await loop.sock_recv(connection, 4096)
                connection.send(OK)
                assert await request == "ok"
                request = send(local, method)
                if is_read:
                    await loop.sock_recv(connection, 4096)
                else:
                    # The proxy takes the connection from its pool, and writes in the next iteration.
                    while not local.proxy.upstreams[0].in_flight_count:  # noqa: ASYNC110
                        await asyncio.sleep(0)
            await until(lambda: request.done() or local.proxy.held.count)
            local.announce("b", successor)
            assert await request == expected

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())


async def test_a_request_that_a_running_instance_fails_is_not_held():
    async with local_proxy(lambda reader, _: read_head(reader), hold_s=FOREVER_S) as local:
        assert await send(local, "GET", None) == 502
        assert local.proxy.upstreams[0].faults[Fault.RESET] == 1


@pytest.mark.parametrize("passed_checks", [0, 1])
async def test_an_address_that_has_changed_hands_counts_as_a_refusal(passed_checks, monkeypatch):
    checks = iter([False] * passed_checks)
    monkeypatch.setattr(address_guard, "is_stale", lambda instance: instance.id == "a" and next(checks, True))
    async with (
        http_server(name_responder("b")) as address,
        local_proxy(name_responder("stranger"), hold_s=FOREVER_S) as local,
    ):
        request = send(local)
        await held(local, 1)
        local.announce("b", address)
        assert await request == "b"


async def test_slowness_never_removes_the_last_instance():
    async def serve(reader, writer):
        await (reader.read() if b"/slow" in await read_head(reader) else respond_ok(reader, writer))

    ejection = EjectionPolicy(1, FOREVER_S, FOREVER_S, 1.0)
    async with local_proxy(
        serve, hold_s=FOREVER_S, ejection=ejection, timeouts=Timeouts(read_s=0.5)
    ) as local:
        assert await asyncio.gather(*(send(local, path="/slow") for _ in range(6))) == [504] * 6
        assert await send(local) == "ok"


async def test_a_request_does_not_miss_an_update_while_it_is_intercepted():
    """The proxy looks for an ACME challenge for seconds before it routes the request."""
    async with local_proxy(name_responder("a"), only_service="", hold_s=FOREVER_S) as local:
        directory = Directory({"web": [local.instances["a"]]}, table({"shop.example": "web"}))
        local.proxy._resolver.routes = None  # as at the proxy's start

        async def intercept(exchange, is_routed):
            local.proxy.update(directory, {"web"})
            return False

        local.proxy._intercept_plain = intercept
        async with asyncio.timeout(10), local.client.get("/", headers={"Host": "shop.example"}) as response:
            assert await response.text() == "a"
