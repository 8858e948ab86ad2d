"""Routers keep routes through trouble with the store, and are replaced without failed requests."""

import aiohttp
import pytest

from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.client import Client
from tests.support.routing import sites
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow


async def test_a_proxy_that_takes_over_does_not_listen_before_it_has_the_routes(env):
    listen = f"--listen=127.0.0.1:{free_ports(1)[0]}"
    async with Client(env.endpoint) as client, sites.site(client, "shop", ["shop.example"]):
        old_proxy = await env.kvctl("old", "route", "builtin", listen)
        url = f"http://{(await old_proxy.wait_line('listening on (.*)'))[1]}"
        unreachable_store = f"--endpoints=127.0.0.1:{free_ports(1)[0]}"
        new_proxy = await env.kvctl("new", "route", "builtin", listen, "--take-over", unreachable_store)
        await new_proxy.wait_line("not accepting connections until the store has responded")
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
            assert {await sites.responder(session, url, "shop.example", "/") for _ in range(40)} == {"shop"}
        assert await new_proxy.stop() == 0


async def test_deleted_claims_are_kept_and_claimed_again(env):
    async with Client(env.endpoint) as client, sites.site(client, "blog", ["blog.example"]):
        proxy = await env.kvctl("proxy", "route", "builtin", "--listen=127.0.0.1:0")
        url = f"http://{(await proxy.wait_line('listening on (.*)'))[1]}"
        await sites.check_matching(url, [("blog.example", "/", "blog")])
        async with aiohttp.ClientSession() as session:
            for _ in range(5):
                await client.delete(ROUTES_ROOT, prefix=True)
                assert await sites.responder(session, url, "blog.example", "/") == "blog"
                await until(lambda: client.values(f"{ROUTES_ROOT}blog/"), "the new claim")
        await proxy.wait_line("the claim to blog.example disappeared; keeping the route")
