"""Each decision of the built-in proxy considers all candidates of the request's route, and no other instances."""

import asyncio
from dataclasses import replace

import pytest
from aiohttp import web

from kvstore.catalog.instance import State
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.proxy.holding.listed import Phase
from kvstore.services.proxy.retry import RetryBudget
from kvstore.services.proxy.startup.details import served_sites
from kvstore.services.proxy.upstreams import Timeouts
from kvstore.services.routing.directory import Directory
from kvstore.shared.system.local_instances import WITHDRAWN
from tests.support.routing.instances import close_immediately, local_proxy, name_responder
from tests.support.tcp_server import busy_server
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until

TIMEOUTS = Timeouts(connect_s=0.05)
SHOP, BLOG = "shop.example", "blog.example"
API = f"{SHOP}/api"
ROUTES = RouteTable([Claim("web", parse_route(route), 1, is_announced=True) for route in (SHOP, BLOG)])


def list_routes(local, *routes, **fields):
    """Makes the instances a, b and so on list one route each."""
    instances = [
        replace(one, routes=(route,), **fields) for one, route in zip(local.instances.values(), routes)
    ]
    local.proxy.update(Directory({"web": instances}, ROUTES), {"web"})


async def visit(local, route, **headers):
    """Returns the name of the instance that responds. The client sends all its cookies to both hosts."""
    host, _, path = route.partition("/")
    async with (
        asyncio.timeout(10),
        local.client.get(f"/{path}", headers={"Host": host, **headers}) as response,
    ):
        local.client.cookie_jar.update_cookies(response.cookies)
        return await response.text() if response.status == 200 else response.status


async def test_a_retry_reaches_only_an_instance_that_lists_the_route():
    async with local_proxy(close_immediately, *map(name_responder, "bc"), only_service="") as local:
        list_routes(local, SHOP, BLOG)
        assert await visit(local, SHOP) in (502, 503)
        list_routes(local, SHOP, BLOG, SHOP)
        assert [await visit(local, SHOP) for _ in range(3)] == ["c"] * 3
        assert served_sites(local.proxy) == {SHOP: ["a", "c"], BLOG: ["b"]}


@pytest.mark.parametrize("login", [{}, {"Authorization": "NTLM abc"}], ids=["cookie", "connection"])
async def test_a_session_applies_only_to_the_routes_of_its_instance(login):
    async with local_proxy(*map(name_responder, "abcd"), only_service="") as local:
        list_routes(local, SHOP, SHOP, BLOG, BLOG, sticky=not login)
        for host, names in ((SHOP, "ab"), (BLOG, "cd"), (SHOP, "ab")):
            visited = {await visit(local, host, **login) for _ in range(4)}
            assert len(visited) == 1 and visited < set(names)


async def test_an_instance_of_another_route_does_not_dispute_a_redirect():
    async with local_proxy(*map(name_responder, "ab"), only_service="") as local:
        local.instances["a"] = replace(local.instances["a"], redirect_to=BLOG)
        list_routes(local, SHOP, BLOG)
        async with local.client.get("/", headers={"Host": SHOP}, allow_redirects=False) as response:
            assert response.headers.get("Location") == f"http://{BLOG}/"


@pytest.mark.parametrize(
    ("routes", "budget", "held_count"),
    [
        ((BLOG, BLOG, BLOG), RetryBudget(), 2),
        ((SHOP, BLOG, BLOG), RetryBudget(), 2),
        ((SHOP, SHOP, BLOG), RetryBudget(0.0, 0.0), 1),  # A request fails before both are known to refuse.
    ],
)
async def test_a_request_is_held_although_another_route_has_an_instance(routes, budget, held_count):
    """The route has no instances, or they refuse connections."""
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    options = {"only_service": "", "hold_s": 60.0, "retry_budget": budget}
    async with local_proxy(closed, closed, name_responder("c"), **options) as local:
        list_routes(local, *routes)
        state = local.proxy.services["web"].listings.state(parse_route(SHOP))
        assert (state.phase is Phase.SERVING) == (SHOP in routes)
        requests = [asyncio.create_task(visit(local, SHOP)) for _ in range(2)]
        await until(lambda: local.proxy.held.count + sum(request.done() for request in requests) == 2)
        list_routes(local, BLOG, BLOG, SHOP)
        assert (await asyncio.gather(*requests)).count("c") >= held_count


async def test_a_request_waits_for_a_busy_instance_only_while_it_lists_the_route():
    with busy_server() as (_, address):
        async with local_proxy(address, name_responder("b"), only_service="", timeouts=TIMEOUTS) as local:
            list_routes(local, SHOP, BLOG)
            request = asyncio.create_task(visit(local, SHOP))
            assert not (await asyncio.wait([request], timeout=0.2))[0]
            list_routes(local, BLOG, BLOG)
            assert await request == 503


def deploy(local, owners, listed, **fields):
    """Sets the owner of each route, and the routes that each instance lists. Its key is SERVICE/NAME."""
    table = RouteTable(Claim(owner, parse_route(route), 1, True) for route, owner in owners.items())
    directory = Directory({}, table, **fields)
    for key, routes in listed.items():
        service, name = key.split("/")
        member = replace(local.instances[name], service=service, routes=tuple(routes), tags=(name,))
        directory.services.setdefault(service, []).append(member)
    local.proxy.update(directory, {"web", "api"})


BOTH = {SHOP: "web", API: "web"}


async def held_visit(local, route):
    request = asyncio.create_task(visit(local, route))
    await until(lambda: local.proxy.held.count or request.done())
    assert not request.done()
    return request


async def test_a_dropped_path_is_served_before_and_after_its_claim_ends():
    async with local_proxy(*map(name_responder, "ab"), only_service="", hold_s=60.0) as local:
        deploy(local, BOTH, {"web/a": [SHOP, API], "web/b": [SHOP]})
        assert {await visit(local, API) for _ in range(3)} == {"a"}
        for owners in (BOTH, {SHOP: "web"}):
            deploy(local, owners, {"web/b": [SHOP]})
            assert await visit(local, API) == "b"


@pytest.mark.parametrize("successor", ["web", "api"])
async def test_a_request_waits_for_a_starting_instance_instead_of_using_the_covering_route(successor):
    async with local_proxy(*map(name_responder, "ab"), only_service="", hold_s=60.0) as local:
        deploy(local, BOTH, {"web/a": [SHOP]}, starting_routes={successor: {API}})
        request = await held_visit(local, API)
        for owners in (BOTH, {SHOP: "web", API: successor}):
            deploy(local, owners, {"web/a": [SHOP], f"{successor}/b": [API]})
            assert await visit(local, SHOP) == "a"
        assert await request == "b"


@pytest.mark.parametrize("hold_s", [0.0, 0.3])
async def test_the_covering_route_serves_if_the_start_takes_too_long(hold_s):
    async with local_proxy(name_responder("a"), only_service="", hold_s=hold_s) as local:
        deploy(local, BOTH, {"web/a": [SHOP]}, starting_routes={"web": {API}})
        assert await visit(local, API) == "a"


SEPARATE = {"web/a": [SHOP], "web/b": [API]}


@pytest.mark.parametrize("owners", [BOTH, {SHOP: "web"}], ids=["claimed", "released"])
@pytest.mark.parametrize(("name", "route"), [("b", API), ("c", API), ("b", SHOP), ("c", SHOP)])
async def test_a_separate_path_is_held_until_its_instance_returns_or_is_replaced(owners, name, route):
    async with local_proxy(*map(name_responder, "abc"), only_service="", hold_s=60.0) as local:
        deploy(local, BOTH, SEPARATE)
        for listed in ({"web/a": [SHOP]}, {}, {"web/a": [SHOP]}):  # The front end restarts too.
            deploy(local, owners, listed)
        request = await held_visit(local, API)
        for claims in (owners, BOTH if route == API else owners):
            deploy(local, claims, {"web/a": [SHOP], f"web/{name}": [route]})
            assert await visit(local, SHOP) in ("a", name)
        assert await request in ({name} if route == API else {"a", name})


@pytest.mark.parametrize("owners", [BOTH, {SHOP: "web"}], ids=["claimed", "released"])
@pytest.mark.parametrize(
    ("change", "hold_s"), [({"state": State.DRAINING}, 60.0), ({"weight": 0}, 60.0), ({}, 0.1), ({}, 0.0)]
)
async def test_a_separate_path_is_covered_after_a_drain_or_the_time_limit(owners, change, hold_s):
    async with local_proxy(*map(name_responder, "ab"), only_service="", hold_s=hold_s) as local:
        deploy(local, BOTH, SEPARATE)
        local.instances["b"] = replace(local.instances["b"], **change)
        deploy(local, BOTH, SEPARATE)
        deploy(local, owners, {"web/a": [SHOP]})
        assert await visit(local, API) == "a"


@pytest.mark.parametrize("owners", [BOTH, {SHOP: "web"}], ids=["claimed", "released"])
async def test_a_request_that_a_crashed_instance_refused_is_covered_after_the_time_limit(owners):
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    async with local_proxy(name_responder("a"), closed, only_service="", hold_s=1.0) as local:
        deploy(local, BOTH, SEPARATE)
        request = await held_visit(local, API)
        await asyncio.sleep(0.1)  # The health check notices the crash later.
        deploy(local, owners, {"web/a": [SHOP]})
        assert await request == "a"


async def test_a_request_is_held_if_its_instance_is_withdrawn_while_it_connects():
    with busy_server() as (_, address):
        options = {"only_service": "", "hold_s": 60.0, "timeouts": TIMEOUTS}
        async with local_proxy(name_responder("a"), address, name_responder("c"), **options) as local:
            deploy(local, BOTH, SEPARATE)
            request = asyncio.create_task(visit(local, API))
            await until(lambda: any(one.in_flight_count for one in local.proxy.upstreams))
            local.instances["b"] = replace(local.instances["b"], state=State.DRAINING, answer=WITHDRAWN)
            deploy(local, BOTH, SEPARATE)
            await until(lambda: local.proxy.held.count or request.done())
            deploy(local, BOTH, {"web/a": [SHOP], "web/c": [API]})
            assert await request == "c"


async def test_only_a_route_that_appears_during_the_gap_replaces_a_removed_route():
    async with local_proxy(*map(name_responder, "abc"), only_service="", hold_s=60.0) as local:
        wildcard = {"*.example": "web"}
        deploy(local, wildcard | {API: "api"}, {"web/a": wildcard, "api/b": [API]})
        deploy(local, wildcard, {"web/a": wildcard})
        request = await held_visit(local, API)
        deploy(local, wildcard | {SHOP: "web"}, {"web/a": wildcard, "web/c": [SHOP]})
        assert await request == "c"


@pytest.mark.parametrize(("listed", "expected"), [(SHOP, "/api/v2/x"), (API, "/v2/x"), (f"{API}/v2", "/x")])
async def test_only_the_path_that_the_instance_lists_is_stripped(listed, expected):
    async def respond(request):
        return web.Response(text=request.path)

    async with local_proxy(respond, only_service="") as local:
        local.instances["a"] = replace(local.instances["a"], strip_prefix=True)
        deploy(local, {f"{API}/v2": "web"}, {"web/a": [listed]})
        assert await visit(local, f"{API}/v2/x") == expected


async def test_a_split_holds_on_each_route_despite_updates_and_requests_for_other_routes():
    async with local_proxy(*map(name_responder, "abc"), only_service="") as local:
        seen = {SHOP: [], API: []}
        for route in [SHOP, API] * 20:
            listed = {"web/a": [SHOP], "web/b": [SHOP, API], "web/c": [SHOP, API]}
            deploy(local, BOTH, listed, splits={"web": TrafficSplit("c", 25)})
            seen[route].append(await visit(local, route))
        assert [names.count("c") for names in seen.values()] == [5, 5]


async def test_sessions_on_routes_with_different_instances_do_not_displace_each_other():
    async with local_proxy(*map(name_responder, "abcd"), only_service="") as local:
        list_routes(local, SHOP, SHOP, sticky=True)
        first = await visit(local, SHOP)
        list_routes(local, SHOP, SHOP, BLOG, BLOG, sticky=True)
        second = await visit(local, BLOG)
        assert [await visit(local, host) for host in (SHOP, BLOG) * 3] == [first, second] * 3
