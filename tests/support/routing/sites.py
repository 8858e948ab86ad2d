"""A set of sites and the responses that every proxy must give for them.

A proxy's test starts the proxy without --service, and then calls check_matching() and check_adding_a_site().
behavior.py has the cases for everything other than matching.
"""

import asyncio
import contextlib
from collections import Counter
from functools import partial

import aiohttp
from aiohttp import web
from yarl import URL

from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.client import Client
from kvstore.discovery import announce
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

SITES = {
    "shop": ["shop.example", "www.shop.example"],
    "api": ["shop.example/api", "only.test/api"],
    "api.v2": ["shop.example/api/v2.0"],
    "tenants": ["*.apps.example"],
    "2024": ["*.apps.example/assets/img"],
    "admin:ui": ["admin.apps.example/ui", "admin.apps.example/assets"],
    "intruder": ["shop.example", "intruder.example"],  # announced last, so it loses shop.example
}
# The instances of one service, which list different routes.
FIRM = {"landing": ["firm.example", "*.firm.example"], "app": ["app.firm.example"]}
RESERVED_ROUTE = "reserved.test"  # An operator sets it for the service "shop"; its instance does not list it
IDLE_ROUTES = ["idle.example", "shop.example/idle"]  # the routes of a service without instances
CASES = [  # (Host header, request target, the service that responds or the proxy's status)
    ("shop.example", "/", "shop"),
    ("www.shop.example", "/api", "shop"),
    ("SHOP.Example", "/api", "api"),
    ("shop.example:8443", "/api", "api"),
    ("shop.example.", "/api", "api"),
    ("shop.example", "/api/", "api"),
    ("shop.example", "/api/v1/items", "api"),
    ("shop.example", "/api?next=/api/v2.0", "api"),
    ("shop.example", "/?next=/api", "shop"),
    ("shop.example", "/apiary", "shop"),
    ("shop.example", "/API", "shop"),
    ("shop.example", "/x/api", "shop"),
    ("shop.example", "/api/v2.0", "api.v2"),
    ("shop.example", "/api/v2.0/items", "api.v2"),
    ("shop.example", "/api/v2x0", "api"),
    ("only.test", "/api", "api"),
    ("only.test", "/", 404),
    ("a.apps.example", "/", "tenants"),
    ("A.Apps.Example:80", "/assets/img/x.png", "2024"),
    ("a.b.apps.example", "/", 404),
    ("apps.example", "/", 404),
    ("xapps.example", "/", 404),
    ("admin.apps.example", "/ui", "admin:ui"),
    ("admin.apps.example", "/assets/img/x.png", "admin:ui"),  # an exact host beats a longer path
    ("admin.apps.example", "/other", "tenants"),
    ("intruder.example", "/", "intruder"),
    ("shopxexample", "/", 404),
    ("shop.example.evil.test", "/", 404),
    ("myshop.example", "/", 404),
    ("unknown.example", "/api", 404),
    *[("firm.example", "/", "landing")] * 3,  # Round robin would reach each instance once.
    *[("app.firm.example", "/", "app")] * 3,
    *[("eu.firm.example", "/", "landing")] * 3,
    ("pair.example", "/", "replica"),  # It lists no route, and the instance that lists this one has weight 0.
    (RESERVED_ROUTE, "/", "shop"),
    ("idle.example", "/", 503),
    ("shop.example", "/idle/x", 503),
]
SETTLE_S = 20.0


@contextlib.asynccontextmanager
async def site(client, service, routes, text=None, **options):
    """Runs a web server that responds with `text` or else its service's name, and with the request's target. Yields
    once the server is announced and its service has claimed the routes."""

    async def respond(request):
        return web.Response(text=f"{text or service} {request.raw_path}")

    async with (
        http_server(respond) as address,
        announce(service, address=address, routes=routes, endpoints=client, **options),
    ):
        for route in routes:
            await until(
                partial(client.value, claim_key(service, parse_route(route))), f"the claim to {route}"
            )
        yield


@contextlib.asynccontextmanager
async def all_sites(endpoint):
    """Announces the sites and routes above, and yields a client. Use a store without other routes."""
    async with Client(endpoint) as client, contextlib.AsyncExitStack() as stack:
        for service, routes in SITES.items():
            await stack.enter_async_context(site(client, service, routes))
        for text, routes in FIRM.items():
            await stack.enter_async_context(site(client, "firm", routes, text))
        await stack.enter_async_context(site(client, "pair", ["pair.example"], weight=0))
        await stack.enter_async_context(site(client, "pair", [], "replica"))
        await client.put(claim_key("shop", parse_route(RESERVED_ROUTE)), CLAIM_VALUE)
        for route in IDLE_ROUTES:
            await client.put(claim_key("idle", parse_route(route)), CLAIM_VALUE)
        yield client


async def responder(session, url, host, target, method="GET"):
    """Returns the name of the service that responded, or the status if it is not 200, or the connection's error."""
    try:
        address = URL(url.rstrip("/") + target, encoded=True)
        async with session.request(
            method, address, headers={"Host": host}, allow_redirects=False
        ) as response:
            text = await response.text()
    except aiohttp.ClientError as error:
        return repr(error)
    if response.status != 200:
        return response.status
    service, _, received = text.partition(" ")
    return service if received == target else f"{service} received {received!r}"


async def check_matching(url, cases=CASES, session=None):
    """Waits until the proxy at `url` gives the expected response in every case, and fails if it never does."""
    deadline = asyncio.get_running_loop().time() + SETTLE_S
    async with contextlib.nullcontext(session) if session else aiohttp.ClientSession() as session:
        while True:
            results = [
                (host, target, await responder(session, url, host, target)) for host, target, _ in cases
            ]
            if results == list(cases) or asyncio.get_running_loop().time() > deadline:
                break
            await asyncio.sleep(0.1)
    assert results == list(cases), [(got, case[2]) for got, case in zip(results, cases) if got != case]


async def check_adding_a_site(client, url, *, keep_alive=True):
    """Adds three sites while clients send POST requests to an existing one, and fails if any request fails. The last
    site joins the service of the existing one, and must not receive its requests."""
    outcomes = Counter()

    async def load():
        connector = aiohttp.TCPConnector(force_close=not keep_alive)
        async with aiohttp.ClientSession(connector=connector) as session:
            while True:
                outcomes[await responder(session, url, "shop.example", "/api", "POST")] += 1
                await asyncio.sleep(0.002)

    async with asyncio.TaskGroup() as group, contextlib.AsyncExitStack() as stack:
        clients = [group.create_task(load()) for _ in range(4)]
        for number, service in enumerate(("new-0", "new-1", "api")):
            await stack.enter_async_context(site(client, service, [f"new-{number}.example"], f"new-{number}"))
            await check_matching(url, [(f"new-{number}.example", "/", f"new-{number}")])
            await asyncio.sleep(0.1)  # keeps the load running while a reload completes
        for task in clients:
            task.cancel()
    assert outcomes.keys() == {"api"} and outcomes["api"] > 20, outcomes
