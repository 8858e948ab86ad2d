"""Route options in the built-in proxy: prefix stripping, redirects, response timeouts and sticky sessions."""

import asyncio
import contextlib
import random
import re
from dataclasses import replace

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.instance import State, decode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.client import Client
from kvstore.services.proxy.headers import TrustedProxies
from kvstore.services.proxy.upstreams import Timeouts
from kvstore.services.routing.directory import Directory
from tests.support.routing.instances import echo, local_proxy, read_head
from tools.launcher.ports import free_ports
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)
TRUSTED = TrustedProxies(["127.0.0.1"])


def reporter(name):
    """Returns a handler that responds with its name, the request's target and every X-Forwarded-Prefix."""

    async def respond(request):
        return web.Response(
            text=" ".join([name, request.raw_path, *request.headers.getall("X-Forwarded-Prefix", ())])
        )

    return respond


def configure(local, name, **fields):
    """Changes fields of the named instance. `local` is a built-in proxy that runs in the test process."""
    local.instances[name] = replace(local.instances[name], **fields)
    local.proxy.update(Directory({"web": list(local.instances.values())}, is_restricted=True), {"web"})


async def get(local, target="/", host="shop.example", headers=""):
    """Returns the head and the body of the response."""
    request = f"GET {target} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n"
    head, _, body = (await local.exchange(request.encode())).decode().partition("\r\n\r\n")
    return head + "\r\n", body


def header(head, name):
    return match[1] if (match := re.search(rf"\r\n{name}: (.*?)\r\n", head)) else None


async def visit(local, cookie=""):
    """Returns the name of the instance that responds, and the cookie that the response sets, if any."""
    head, body = await get(local, headers=f"Cookie: theme=dark; {cookie}\r\n")
    return body.split()[0], (header(head, "Set-Cookie") or "").partition(";")[0]


async def test_the_prefix_of_the_matching_route_is_stripped():
    async with local_proxy(reporter("a")) as local:
        configure(
            local, "a", routes=("shop.example/api", "*.example/api/v2", "plain.example"), strip_prefix=True
        )
        for host, target, expected in [
            ("shop.example", "/api", "/ /api"),
            ("shop.example", "/api/", "/ /api"),
            ("shop.example", "/api?next=/api/x", "/?next=/api/x /api"),
            ("SHOP.example:8080", "/api/api/a%2Fb/?q", "/api/a%2Fb/?q /api"),
            ("other.example", "http://shop.example/api/items", "/items /api"),
            ("eu.example", "/api/v2/items", "/items /api/v2"),
            ("shop.example", "/apiary", "/apiary"),
            ("plain.example", "/api", "/api"),
        ]:
            assert (await get(local, target, host, "X-Forwarded-Prefix: /forged\r\n"))[1] == f"a {expected}"


async def test_the_prefix_of_a_trusted_proxy_comes_first():
    async with local_proxy(reporter("a"), trusted=TRUSTED) as local:
        configure(local, "a", routes=("shop.example/api",), strip_prefix=True)
        assert (await get(local, "/api/x", headers="X-Forwarded-Prefix: /eu/\r\n"))[1] == "a /x /eu/api"


async def test_each_instance_gets_the_path_that_it_expects_even_in_a_retry():
    async def reset(reader, _):
        await read_head(reader)

    async with local_proxy(reporter("a"), reporter("b"), reset) as local:
        for name in "ac":
            configure(local, name, routes=("shop.example/api",), strip_prefix=True)
        assert {(await get(local, "/api/x"))[1] for _ in range(9)} == {"a /x /api", "b /api/x"}
        assert local.proxy.services["web"].retry_budget.retry_count


async def test_a_redirect_changes_only_the_host():
    async with local_proxy(reporter("a"), trusted=TRUSTED) as local:
        routes = ("shop.example", "*.shop.example", "old.example/api")
        configure(local, "a", routes=routes, redirect_to="shop.example", strip_prefix=True)
        for host, target, headers, expected in [
            ("www.shop.example", "/a%20b?c=/d", "", "http://shop.example/a%20b?c=/d"),
            ("www.shop.example:8080", "//other.example", "", "http://shop.example:8080//other.example"),
            ("www.shop.example:443", "/", "X-Forwarded-Proto: https\r\n", "https://shop.example/"),
            ("old.example", "/api/x", "", "http://shop.example/api/x"),
            ("SHOP.example.:8080", "/", "", None),
            ("127.0.0.1", "/healthz", "", None),
        ]:
            head, _ = await get(local, target, host, headers)
            assert (head.split()[1], header(head, "Location")) == ("308" if expected else "200", expected)
        head, _ = await get(local, "/", "www.shop.example:80@other.example")
        assert (head.split()[1], header(head, "Location")) == ("400", None)


async def test_a_redirect_applies_exactly_while_the_ready_instances_agree(caplog):
    hosts, generator = ("shop.example", "www.shop.example"), random.Random(1)
    async with local_proxy(*map(reporter, "abc")) as local:
        configure(local, "a", routes=hosts)
        for _ in range(60):
            name = generator.choice("abc")
            state = State.READY if name == "a" else generator.choice((State.READY, State.DRAINING))
            configure(local, name, state=state, redirect_to=generator.choice((*hosts, "")))
            targets = {instance.redirect_to for instance in local.instances.values() if instance.is_ready}
            for host, other_host in (hosts, hosts[::-1]):
                location = header((await get(local, host=host))[0], "Location")
                assert location == (f"http://{other_host}/" if targets == {other_host} else None)
    assert "web is not redirected until all its ready instances name the same host" in caplog.text


@pytest.mark.deep
async def test_an_instances_timeout_replaces_the_proxys_in_both_directions():
    async def slow(request):
        await request.read()
        await asyncio.sleep(0.6)
        response = web.StreamResponse()
        await response.prepare(request)
        await asyncio.sleep(0.6)
        with contextlib.suppress(OSError):
            await response.write(b"done")
        return response

    async with local_proxy(slow, timeouts=Timeouts(read_s=0.3)) as local:
        assert (await get(local))[0].startswith("HTTP/1.1 504")
        configure(local, "a", response_timeout_ms=10_000)
        assert "done" in (await get(local))[1]
        async with local.client.post("/", data=bytes(200_000)) as response:
            assert await response.text() == "done"
        stalled_request = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 200000\r\n\r\nx"
        assert (await asyncio.wait_for(local.exchange(stalled_request), 5)).startswith(b"HTTP/1.1 408")
    async with local_proxy(slow) as local:
        configure(local, "a", response_timeout_ms=100)
        assert (await get(local))[0].startswith("HTTP/1.1 504")


@contextlib.asynccontextmanager
async def sticky_proxy(*instances, salt="salt", **options):
    async with local_proxy(*instances, **options) as local:
        for name in list(local.instances):
            configure(local, name, sticky=True, sticky_salt=salt, zone=name)
        yield local


async def test_a_cookie_selects_the_same_instance_on_every_proxy():
    async with (
        sticky_proxy(*map(reporter, "abc")) as local,
        sticky_proxy(*map(reporter, "ab"), zone="a") as other_proxy,
    ):
        cookies = dict([await visit(local) for _ in range(3)])
        assert len(set(cookies.values())) == 3
        for name in "bbaab":
            assert await visit(local, cookies[name]) == await visit(other_proxy, cookies[name]) == (name, "")
        assert (
            await visit(other_proxy, cookies["c"])
            == await visit(other_proxy, cookies["b"] + "0")
            == ("a", cookies["a"])
        )


async def test_the_cookie_depends_on_the_salt_and_is_secure_over_https():
    async with (
        sticky_proxy(reporter("a")) as local,
        sticky_proxy(reporter("a"), salt="x", trusted=TRUSTED) as other_proxy,
    ):
        plain_cookie, secure_cookie = [
            header((await get(proxy, headers="X-Forwarded-Proto: https\r\n"))[0], "Set-Cookie").split("; ")
            for proxy in (local, other_proxy)
        ]
    assert plain_cookie[0] != secure_cookie[0]
    assert plain_cookie[1:] == ["Path=/", "HttpOnly", "SameSite=Lax"]
    assert secure_cookie[1:] == ["Path=/", "HttpOnly", "Secure", "SameSite=None"]


@pytest.mark.parametrize("event", ["drained", "withdrawn", "weight 0", "dead"])
async def test_a_session_moves_when_its_instance_is_unavailable(event):
    async with sticky_proxy(reporter("a"), reporter("b")) as local:
        cookies = dict([await visit(local) for _ in range(2)])
        match event:
            case "drained":
                local.drain("a")
            case "withdrawn":
                local.withdraw("a")
            case "weight 0":
                configure(local, "a", weight=0)
            case "dead":
                configure(local, "a", address=f"127.0.0.1:{free_ports(1)[0]}")
        assert await visit(local, cookies["a"]) == ("b", cookies["b"])


@pytest.mark.parametrize("is_connected", [True, False])
async def test_failures_of_other_visitors_divert_only_new_sessions(is_connected):
    async with sticky_proxy(reporter("a"), reporter("b")) as local:
        cookies = dict([await visit(local) for _ in range(2)])
        balancer, later = local.proxy.services["web"].balancer, asyncio.get_running_loop().time() + 60
        assert any(balancer.record_failure("a", later, is_connected=is_connected) for _ in range(20))
        assert await visit(local) == await visit(local) == ("b", cookies["b"])
        assert await visit(local, cookies["a"]) == ("a", "")


async def test_an_instance_that_is_not_sticky_sets_no_cookie():
    async with sticky_proxy(reporter("a"), reporter("b")) as local:
        configure(local, "b", sticky=False)
        cookies = dict([await visit(local) for _ in range(4)])
        assert cookies["a"] and cookies["b"] == ""


@pytest.mark.slow
async def test_options_apply_to_websockets_and_streams_and_keep_the_applications_cookies():
    async def application(request):
        if request.path == "/socket":
            return await echo(request)
        return web.Response(body=bytes(200_000), headers={"Set-Cookie": "cart=1"})

    async with sticky_proxy(application) as local:
        configure(local, "a", routes=("127.0.0.1/app",), strip_prefix=True, response_timeout_ms=500)
        async with local.client.get("/app/large") as response:
            assert len(response.cookies) == 2 and "cart" in response.cookies
        async with local.client.ws_connect("/app/socket") as socket:
            assert socket._response.cookies.keys() == response.cookies.keys() - {"cart"}
            await asyncio.sleep(0.7)  # longer than the timeout
            await socket.send_str("hello")
            assert await socket.receive_str() == "hello"


@pytest.mark.slow
async def test_options_reach_the_routers_from_the_command_line(env):
    flags = (
        "--strip-prefix",
        "--redirect-to=shop.example",
        "--response-timeout=5s",
        "--sticky",
        "--check=none",
    )
    proxy = await env.kvctl("proxy", "route", "builtin", "--listen=127.0.0.1:0")
    url = f"http://{(await proxy.wait_line('listening on (.*)'))[1]}"
    async with (
        http_server(reporter("a")) as address,
        Client(env.endpoint) as client,
        aiohttp.ClientSession() as web_client,
    ):
        # No instance lists this route, so only the proxy's table has its prefix.
        await client.put(claim_key("shop", parse_route("shop.example/api")), CLAIM_VALUE)
        await env.kvctl(
            "shop", "announce", "shop", "--id=a", f"--address={address}", "--route=www.example/api", *flags
        )

        async def fetch(host):
            async with web_client.get(
                f"{url}/api/x?y", headers={"Host": host}, allow_redirects=False
            ) as response:
                return response.headers, await response.text()

        async def location():
            return (await fetch("www.example"))[0].get("Location")

        assert await until(location, "the redirect") == "http://shop.example/api/x?y"
        headers, body = await fetch("shop.example")
        assert body == "a /x?y /api" and headers["Set-Cookie"].startswith("kvstore-")
        stored_instance = decode(key := b"/kvstore/services/shop/a", (await client.get(key)).kvs[0].value)
        assert stored_instance.sticky_salt and stored_instance.response_timeout_ms == 5000
        assert not [line for line in proxy.lines if "route option" in line]

        for router in (
            ("dns", "--zone=test", "--listen=127.0.0.1:0"),
            ("xds", "--listen=127.0.0.1:0"),
            ("traefik",),
        ):
            program = await env.kvctl(router[0], "route", *router)
            await program.wait_line(
                "shop has instances with the route option sticky, but this router ignores it"
            )
