"""HAProxy with deploy/haproxy-sites.cfg, and `kvctl route haproxy` without --service.

The configuration predefines a pool of backends (kv-1, kv-2, ...), and the router assigns one backend to each
service."""

import asyncio
import contextlib
import fcntl
import os
import signal
from random import Random

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import ROUTES_ROOT, Claim, RouteTable, parse_route
from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.haproxy import pool
from kvstore.services.routing.haproxy.plan import parse_state, plan, targets
from kvstore.services.routing.haproxy.runtime_api import ask
from kvstore.services.routing.route_pools import RoutePools
from tests.support.routing import sites
from tests.support.routing.instance_lists import instance_lists
from tests.support.routing.instances import name_responder
from tests.support.routing.site_proxies import PooledHaproxy
from tools.launcher.proxies import Haproxy
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)


@pytest.fixture
async def client(store):
    async with Client(store.endpoint) as store_client:
        await store_client.delete("/kvstore/", prefix=True)
        yield store_client


@pytest.mark.slow
async def test_requests_are_routed_by_host_and_path(env, client, tmp_path):
    proxy = PooledHaproxy(env, tmp_path)
    await proxy.start()
    await proxy.route()
    async with sites.all_sites(env.endpoint):
        await sites.check_matching(proxy.url, [*sites.CASES, (".apps.example", "/", 404)])
        async with aiohttp.ClientSession() as session:
            for host in ("shop.example/api", "shop@backend"):  # HAProxy 3.4 itself rejects these with 400.
                assert await sites.responder(session, proxy.url, host, "/") in (400, 404)
        await sites.check_adding_a_site(client, proxy.url)


@pytest.mark.deep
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
        load_task = group.create_task(load())
        for _ in range(2):
            await proxy.reload()
            await sites.check_matching(proxy.url)
        before = await proxy.backends()
        # The other backends serve "idle", "pair" and the two pools of "firm".
        assert len(before) == len({backend for _, backend in before}) == len(sites.SITES) + 4
        for router in routers:
            await router.kill()
        await proxy.route()
        await sites.check_adding_a_site(client, proxy.url)
        assert {entry for entry in before if entry[0] != "api"} < set(await proxy.backends())
        load_task.cancel()
    assert outcomes == set(cases)


@pytest.mark.deep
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


@pytest.mark.deep
async def test_a_change_to_an_instance_is_applied_without_a_full_comparison(env, client, tmp_path):
    proxy = PooledHaproxy(env, tmp_path)
    await proxy.start()
    router = await proxy.route("--interval=1h", "--server-options=check inter 1s")
    async with sites.site(client, "shop", ["shop.example"]):
        await sites.check_matching(proxy.url, [("shop.example", "/", "shop")])
        await router.wait_line("enable health kv-1/")
        # A full comparison would delete this entry.
        await ask(proxy.socket, ["add map /dev/null manual.example/ shop"])
    await sites.check_matching(proxy.url, [("shop.example", "/", 503)])
    async with sites.site(client, "shop", ["shop.example"]):
        await sites.check_matching(
            proxy.url, [("shop.example", "/", "shop"), ("manual.example", "/", "shop")]
        )


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", [None, "reassigned", "locked", "suspended"])
async def test_commands_are_sent_early_only_to_the_verified_backend(env, tmp_path, monkeypatch, obstacle):
    """update() sends its commands early, without waiting for the full comparison in converge(), unless there is an
    obstacle."""
    monkeypatch.setattr(pool, "EARLY_TIMEOUT_S", 1.0)  # The test host may be busy.
    proxy = PooledHaproxy(env, tmp_path)
    proxy.mode = "-db"
    await proxy.start()
    updater, settled_reports = pool.PoolUpdater(proxy.socket, interval=3600), []
    directory = Directory(routes=RouteTable([Claim("shop", parse_route("shop.example"), 1)]))
    await updater.converge(directory)
    updater.on_settled = settled_reports.append
    with contextlib.ExitStack() as stack:
        if obstacle == "reassigned":
            await ask(
                proxy.socket, ["del map /dev/null shop@backend", "add map /dev/null other@backend kv-1"]
            )
        elif obstacle == "locked":
            stack.callback(os.close, descriptor := os.open(tmp_path, os.O_RDONLY))
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        elif obstacle == "suspended":
            proxy.running.signal(signal.SIGSTOP)
            stack.callback(proxy.running.signal, signal.SIGCONT)
            await asyncio.to_thread(os.waitid, os.P_PID, proxy.running.pid, os.WSTOPPED | os.WNOWAIT)
        directory.services["shop"] = [Instance("shop", "a", "127.0.0.1:1")]
        updater.update(directory, {"shop"})

    async def has_server(backend):
        return "kv:127.0.0.1:1" in (await ask(proxy.socket, [f"show servers state {backend}"]))[0]

    if obstacle is None:
        await until(lambda: has_server("kv-1"), "the server to be added before converge()")
    else:
        assert not await has_server("kv-1")
    updater.changed.clear()
    await updater.converge(directory)
    expected = [False, True] if obstacle == "reassigned" else [True, False]
    assert [await has_server("kv-1"), await has_server("kv-2")] == expected
    assert (settled_reports[0] is not None) == (obstacle is None)


@pytest.mark.deep
async def test_a_configuration_without_the_pool_is_reported(env, client, tmp_path):
    proxy = Haproxy(env, tmp_path)
    await proxy.start()
    router = await env.kvctl("router", "route", "haproxy", f"--socket={proxy.socket}")
    await router.wait_line("without --service, HAProxy needs the configuration")
    router.signal(signal.SIGTERM)
    assert await router.wait_exit() == 0


@pytest.mark.deep
@pytest.mark.parametrize("option", ["--backend=web", "--service=web", "--slots=web"])
async def test_service_and_backend_are_required_together(env, option):
    router = await env.kvctl("router", "route", "haproxy", "--socket=unused", option)
    assert await router.wait_exit() != 0
    assert "--backend" in router.tail()


@pytest.mark.slow
async def test_every_route_is_served_after_each_command_while_pools_change(env, tmp_path, monkeypatch):
    """The preferred zone has only the instance of one route, so the service's backend changes all of its servers."""
    proxy, responses = PooledHaproxy(env, tmp_path), set()
    await proxy.start()
    updater, routes = pool.PoolUpdater(proxy.socket), {parse_route("a.test"), parse_route("b.test")}
    directory = Directory(routes=RouteTable().with_owners(dict.fromkeys(routes, "shop"), routes))
    pools, ask_together = RoutePools(updater.update, zone="here"), pool.Connection.ask

    async def ask_singly(connection, commands):
        answers = []
        for command in commands:
            answers += await ask_together(connection, [command])
            for route in [*routes] * 2:
                async with session.get(proxy.url, headers={"Host": route.host}) as response:
                    responses.add((route.host, (await response.text()).strip()))
        return answers

    async with aiohttp.ClientSession() as session, contextlib.AsyncExitStack() as stack:

        async def start(name, zone, *listed):
            address = await stack.enter_async_context(http_server(name_responder(name)))
            return Instance("shop", name, address, zone=zone, routes=listed)

        remote = await start("remote", "there", "a.test", "b.test")
        for local in ([], [await start("a", "here", "a.test")], [await start("b", "here", "b.test")], []):
            directory.services["shop"] = [remote, *local]
            pools.update(directory, {"shop"})
            await updater.converge(updater.directory)
            monkeypatch.setattr(pool.Connection, "ask", ask_singly)
    assert responses == {("a.test", "a"), ("a.test", "remote"), ("b.test", "b"), ("b.test", "remote")}


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "check inter 1h"])
async def test_partial_comparisons_leave_nothing_for_a_full_comparison(env, tmp_path, options):
    proxy, rng = PooledHaproxy(env, tmp_path, size=1), Random(1)
    await proxy.start()
    updater = pool.PoolUpdater(proxy.socket, interval=3600, server_options=options)
    directory = Directory(routes=RouteTable([Claim("web", parse_route("shop.example"), 1)]))
    for step, instances in enumerate(instance_lists(rng, 120, size=40), 1):
        directory.services["web"] = instances
        updater.update(directory, {"web"})
        if step % 3 != 1:  # Otherwise, the next change arrives before the comparison.
            await updater.converge(directory)
            (state,) = await ask(proxy.socket, ["show servers state kv-1"])
            remaining = plan("kv-1", parse_state(state), targets(instances, with_protocols=True))
            assert [command for command in remaining if not (options and command.startswith("del "))] == []
