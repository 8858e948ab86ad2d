"""What a private site's application receives, and what caches may do with its responses."""

import socket

import pytest
from aiohttp import web

from kvstore.catalog.access import Access
from kvstore.catalog.route_rules import RouteRules
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.catalog.shares import TrafficSplit
from kvstore.services.routing.directory import Directory
from tests.integration.routing.private.visits import ENTRIES, GUEST, OFFICE, OUTSIDE, TEAM, request, visit
from tests.support.routing.instances import instance, local_proxy, name_responder, raw_responder
from tools.launcher.routing import http_server

SITE, ADMIN = parse_route("app.example"), parse_route("app.example/admin")


@pytest.mark.parametrize("framing", [b"Content-Length: 0\r\n", b""])
@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"", "private"),
        (b"Cache-Control: Public, max-age=60, S-Maxage=600\r\n", "private, max-age=60"),
        (b"Cache-Control: no-store\r\nConnection: cache-control\r\n", "private, no-store"),
        (
            b'Cache-Control: private="A, B"\r\ncache-control: no-cache="C, public"\r\n',
            'private, no-cache="C, public"',
        ),
        (
            b"CDN-Cache-Control: max-age=9\r\nSurrogate-Control: max-age=9\r\nX-Accel-Expires: 9\r\n",
            "private",
        ),
    ],
)
async def test_only_the_browser_may_cache_a_private_response(framing, sent, expected):
    async with local_proxy(raw_responder(b"HTTP/1.1 200 OK\r\n" + sent + framing + b"\r\n")) as local:
        if b"Connection" not in sent:
            assert sent in await local.exchange(request())
        local.announce("a", local.instances["a"].address, access=Access(("127.0.0.1",)))
        async with local.client.get("/") as response:
            assert response.headers.getall("Cache-Control") == [expected]
            assert "9" not in response.headers.values() and "max-age=9" not in response.headers.values()


@pytest.mark.parametrize(
    ("sent", "expected"), [(b"", b""), (b"Cache-Control: public, no-cache\r\n", b"private, no-cache")]
)
async def test_a_revalidation_keeps_the_directives_that_the_browser_has_stored(sent, expected):
    async with local_proxy(raw_responder(b"HTTP/1.1 304 Not Modified\r\n" + sent + b"\r\n")) as local:
        local.announce("a", local.instances["a"].address, access=Access(("127.0.0.1",)))
        response = await local.exchange(request())
    assert response.startswith(b"HTTP/1.1 304")
    assert response.partition(b"Cache-Control: ")[2].partition(b"\r\n")[0] == expected


async def show_target(incoming):
    return web.Response(text=incoming.raw_path)


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_path_of_another_service_is_private_in_every_spelling(is_running):
    async with local_proxy(only_service="") as local, http_server(show_target) as address:
        routes = RouteTable([Claim("web", SITE, 1), Claim("admin", ADMIN, 2)])
        services = {"web": [instance("a", address)]}
        if is_running:
            services["admin"] = [instance("b", address, service="admin", access=Access((OFFICE,)))]
        else:
            routes = routes.with_rules({("admin", ADMIN): RouteRules(((OFFICE,),))})
        local.proxy.update(Directory(services, routes), set(services))

        async def responses(path):
            return [await visit(local.listener.address, one, request(path=path)) for one in (OFFICE, OUTSIDE)]

        for (
            path
        ) in "//admin /%61dmin/a?b /x/../admin /x//../admin /x/%2E./admin /.//admin /admin%2fa".split():
            inside, outside = await responses(path)
            assert inside == (200, path) and outside[0] == 403
        for path in "//administrator /x/admin/. /%2561dmin /a%20b?/../admin /.well-known/admin".split():
            assert await responses(path) == [(200, path)] * 2


async def test_a_standby_with_an_old_password_is_no_fallback_for_either_password():
    async with local_proxy() as local, http_server(name_responder("old")) as old:
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))

            async def statuses(old_passwords):
                live = f"127.0.0.1:{closed.getsockname()[1]}"
                instances = [
                    instance("new", live, tags=("v2",), access=Access((), (ENTRIES[GUEST],))),
                    instance("old", old, access=Access((), old_passwords)),
                ]
                local.proxy.update(
                    Directory({"web": instances}, splits={"web": TrafficSplit("v2", 100)}), {"web"}
                )
                return [
                    (await visit(local.listener.address, OFFICE, request(login=one)))[0]
                    for one in (GUEST, TEAM)
                ]

            assert await statuses((ENTRIES[TEAM],)) == [503, 401]
            assert await statuses(tuple(ENTRIES.values())) == [200, 401]
