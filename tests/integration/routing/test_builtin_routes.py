"""The built-in proxy without --service, and the life cycle of route claims.

A claim is a key with which a service asks for a route. If several services claim a route, the oldest claim owns it."""

import asyncio
import json
import re

import pytest

from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.routes import CLAIM_VALUE, ROUTES_ROOT
from kvstore.client import Client
from kvstore.services.readiness import route_claims
from kvstore.services.readiness.route_claims import RouteClaims
from tests.support.pages import ROOT
from tests.support.programs import run_kvctl
from tests.support.routing import sites
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until


@pytest.fixture
async def client(store):
    async with Client(store.endpoint) as store_client:
        await store_client.delete("/kvstore/", prefix=True)
        yield store_client


async def start_proxy(env, *options):
    proxy = await env.kvctl("proxy", "route", "builtin", "--listen=127.0.0.1:0", "--hold=100ms", *options)
    return proxy, f"http://{(await proxy.wait_line('listening on (.*)'))[1]}"


async def test_requests_are_routed_by_host_and_path(env, client):
    _, early_proxy_url = await start_proxy(env)
    async with sites.all_sites(env.endpoint):
        _, late_proxy_url = await start_proxy(env)
        await sites.check_matching(early_proxy_url)
        await sites.check_matching(late_proxy_url)
        await sites.check_adding_a_site(client, early_proxy_url)


@pytest.mark.slow
async def test_the_established_service_keeps_its_route_while_all_its_instances_are_replaced(env, client):
    proxy, url = await start_proxy(env)
    async with sites.site(client, "shop", ["shop.example"]):
        pass
    async with sites.site(client, "other", ["shop.example"]):
        await proxy.wait_line("the route shop.example stays with shop; also claimed by other")
        await sites.check_matching(url, [("shop.example", "/", 503)])
        async with sites.site(client, "shop", ["shop.example"]):
            for proxy_url in (url, (await start_proxy(env))[1]):
                await sites.check_matching(proxy_url, [("shop.example", "/", "shop")])
        await client.delete(f"{ROUTES_ROOT}shop/", prefix=True)
        await sites.check_matching(url, [("shop.example", "/", "other")])


@pytest.mark.deep
async def test_a_route_ends_when_no_instance_lists_it_unless_an_operator_pinned_it(env, client):
    _, url = await start_proxy(env)
    await client.put(f"{ROUTES_ROOT}shop/pinned.example/", CLAIM_VALUE)
    async with sites.site(client, "shop", ["old.example"]), sites.site(client, "shop", ["new.example"]):
        await sites.check_matching(url, [("old.example", "/", "shop"), ("new.example", "/", "shop")])
    async with sites.site(client, "shop", ["new.example"]):
        expected = [("old.example", "/", 404), ("new.example", "/", "shop"), ("pinned.example", "/", "shop")]
        await sites.check_matching(url, expected)


@pytest.mark.deep
async def test_a_claim_is_renewed_and_restored_while_an_instance_lists_it(client, monkeypatch):
    monkeypatch.setattr(route_claims, "RENEW_S", 0.1)
    instance = Instance("shop", "a", "127.0.0.1:9", routes=("shop.example",))
    key = f"{ROUTES_ROOT}shop/shop.example/"
    await client.put(instance.key, encode(instance))
    await client.put(key, CLAIM_VALUE, lease=(await client.lease_grant(2)).id)
    create_revision = (await client.get(key)).kvs[0].create_revision
    keeper = RouteClaims(client)
    keeper.set_instance(instance)
    keeper_task = asyncio.create_task(keeper.run())
    await asyncio.sleep(3)  # longer than the lease
    assert (await client.get(key)).kvs[0].create_revision == create_revision
    await client.delete(key)
    await until(lambda: client.value(key))
    keeper_task.cancel()


@pytest.mark.slow
async def test_an_invalid_claim_is_ignored_and_logged(env, client):
    proxy, url = await start_proxy(env)
    await client.put(f'{ROUTES_ROOT}shop/x.example/"; return 200;/', CLAIM_VALUE)
    await proxy.wait_line("ignoring the key .* is not a route")
    async with sites.site(client, "shop", ["shop.example"]):
        await sites.check_matching(url, [("shop.example", "/", "shop"), ("x.example", "/", 404)])


@pytest.mark.slow
async def test_the_access_log_has_a_line_per_request_and_follows_a_rotation(env, client, tmp_path):
    path = tmp_path / "access.log"
    async with sites.site(client, "shop", ["shop.example"]):
        _, url = await start_proxy(env, f"--access-log={path}")
        await sites.check_matching(url, [("shop.example", "/cart?id=1", "shop")])
        path.rename(tmp_path / "access.log.1")
        await sites.check_matching(url, [("unknown.example", "/", 404)])
    await until(path.exists)
    served_entry, unknown_entry = (json.loads(file.read_text()) for file in (tmp_path / "access.log.1", path))
    assert [served_entry[name] for name in ("host", "target", "status", "service")] == [
        "shop.example",
        "/cart?id=1",
        200,
        "shop",
    ]
    assert served_entry["instance"].startswith("127.0.0.1:")
    assert (unknown_entry["status"], unknown_entry["service"]) == (404, "")


@pytest.mark.slow
async def test_a_full_disk_under_the_access_log_fails_no_request(env, client):
    async with sites.site(client, "shop", ["shop.example"]):
        proxy, url = await start_proxy(env, "--access-log=/dev/full")
        await sites.check_matching(url, [("shop.example", "/", "shop")] * 3)
        await proxy.wait_line("cannot write the access log /dev/full: No space left")


@pytest.mark.deep
async def test_requests_get_503_until_the_routes_are_loaded(env):
    _, url = await start_proxy(env, f"--endpoints=127.0.0.1:{free_ports(1)[0]}")
    await sites.check_matching(url, [("shop.example", "/", 503)])


@pytest.mark.slow
async def test_permissions_limit_which_routes_a_user_may_claim(env):
    with running_cluster(flags=["--bcrypt-cost=4"]) as cluster:
        env.endpoint = cluster.members[0].endpoint
        page = (ROOT / "docs/how-to/routes.md").read_text()
        commands = re.findall(r"^kvctl (role .*)", page, re.MULTILINE)
        commands += ["user add shop:secret", "user grant-role shop shop", "user add root:secret"]
        for words in (*commands, "user grant-role root root", "auth enable"):
            assert (await asyncio.to_thread(run_kvctl, ["--endpoints", env.endpoint, *words.split()]))[0] == 0
        env.service = "shop"
        routes = ("--route=shop.example.org", "--route=shop.example/cart")
        announcer = await env.announce("a", "--user=shop:secret", *routes)
        await announcer.wait_line("cannot claim the route shop.example.org: this user may not write")
        async with Client(env.endpoint, user="root", password="secret") as root:
            await until(lambda: root.value(f"{ROUTES_ROOT}shop/shop.example/cart/"))
            assert len((await root.get(ROUTES_ROOT, prefix=True)).kvs) == 1
