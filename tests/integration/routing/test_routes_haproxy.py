"""HAProxy with deploy/haproxy-sites.cfg, and `kvctl route haproxy` without --service."""

import asyncio
import signal

import aiohttp
import pytest
from aiohttp import web

from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.routing.haproxy.runtime_api import ask
from kvstore.shared.routes import ROUTES_ROOT
from tests.support.routing import sites
from tests.support.routing.site_proxies import PooledHaproxy
from tools.launcher.proxies import Haproxy
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)


@pytest.fixture
async def client(store):
    async with Client(store.endpoint) as connected:
        await connected.delete("/kvstore/", prefix=True)
        yield connected


@pytest.mark.smoke
async def test_requests_are_routed_by_host_and_path(env, client, tmp_path):
    proxy = PooledHaproxy(env, tmp_path)
    await proxy.start()
    await proxy.route()
    async with sites.all_sites(env.endpoint):
        odd_hosts = [("shop.example/api", "/", 404), ("shop@backend", "/", 404), (".apps.example", "/", 404)]
        await sites.check_matching(proxy.url, sites.CASES + odd_hosts)
        await sites.check_adding_a_site(client, proxy.url)


async def test_restarts_and_reloads_fail_no_request_with_two_routers(env, client, tmp_path):
    proxy = PooledHaproxy(env, tmp_path)
    await proxy.start()
    routers = [await proxy.route(), await proxy.route()]
    cases, outcomes = [case for case in sites.CASES if isinstance(case[2], str)], set()

    async def load():
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
            while True:
                for host, target, _ in cases:
                    outcomes.add((host, target, await sites.responder(session, proxy.url, host, target)))

    async with sites.all_sites(env.endpoint), asyncio.TaskGroup() as group:
        await sites.check_matching(proxy.url)
        loading = group.create_task(load())
        for _ in range(2):
            await proxy.reload()
            await sites.check_matching(proxy.url)
        before = await proxy.backends()
        assert len(before) == len({backend for _, backend in before}) == len(sites.SITES) + 1
        for router in routers:
            await router.kill()
        await proxy.route()
        await sites.check_adding_a_site(client, proxy.url)
        assert set(before) < set(await proxy.backends())
        loading.cancel()
    assert outcomes == set(cases)


async def test_an_exhausted_pool_gives_503_until_a_backend_has_finished_its_requests(env, client, tmp_path):
    proxy = PooledHaproxy(env, tmp_path, size=1)
    await proxy.start()
    router = await proxy.route("--interval=50ms")
    started, finish = asyncio.Event(), asyncio.Event()

    async def slow(request):
        started.set()
        await finish.wait()
        return web.Response(text="old /")

    async with http_server(slow) as address, aiohttp.ClientSession() as session:
        async with announce("old", address=address, routes=["old.example"], endpoints=client):
            await router.wait_line("old.example/ old")
            request = asyncio.create_task(sites.responder(session, proxy.url, "old.example", "/"))
            await until(started.is_set)
        await client.delete(f"{ROUTES_ROOT}old/", prefix=True)
        await sites.check_matching(proxy.url, [("old.example", "/", 404)])
        async with sites.site(client, "new", ["new.example"]):
            await router.wait_line("all 1 backends .* requests for new get 503; add the line `backend kv-2`")
            await sites.check_matching(proxy.url, [("new.example", "/", 503)])
            finish.set()
            assert await request == "old"
            await sites.check_matching(proxy.url, [("new.example", "/", "new")])
            async with sites.site(client, "more", ["more.example"]):
                await router.wait_line("requests for more get 503")
                proxy.configure(2)
                await proxy.reload()
                await sites.check_matching(
                    proxy.url, [("new.example", "/", "new"), ("more.example", "/", "more")]
                )


async def test_a_change_to_an_instance_is_applied_without_a_full_comparison(env, client, tmp_path):
    proxy = PooledHaproxy(env, tmp_path)
    await proxy.start()
    router = await proxy.route("--interval=1h", "--server-options=check inter 1s")
    async with sites.site(client, "shop", ["shop.example"]):
        await sites.check_matching(proxy.url, [("shop.example", "/", "shop")])
        await router.wait_line("enable health kv-1/")
        await ask(
            proxy.socket, ["add map /dev/null manual.example/ shop"]
        )  # a full comparison would delete it
    await sites.check_matching(proxy.url, [("shop.example", "/", 503)])
    async with sites.site(client, "shop", ["shop.example"]):
        await sites.check_matching(
            proxy.url, [("shop.example", "/", "shop"), ("manual.example", "/", "shop")]
        )


async def test_a_configuration_without_the_pool_is_reported(env, client, tmp_path):
    proxy = Haproxy(env, tmp_path)
    await proxy.start()
    router = await env.kvctl("router", "route", "haproxy", f"--socket={proxy.socket}")
    await router.wait_line("without --service, HAProxy needs the configuration")
    router.signal(signal.SIGTERM)
    assert await router.wait_exit() == 0


@pytest.mark.parametrize("option", ["--backend=web", "--service=web", "--slots=web"])
async def test_service_and_backend_are_required_together(env, option):
    router = await env.kvctl("router", "route", "haproxy", "--socket=unused", option)
    assert await router.wait_exit() != 0
    assert "--backend" in router.tail()
