"""The keys that `kvctl announce --traefik` and `kvctl route traefik` store, and how Traefik routes with them."""

import os
import signal
from functools import partial

import aiohttp
import pytest

from kvstore.client import Client
from kvstore.services.readiness.traefik_schema import ROOT, Route, server_keys, shared_keys
from kvstore.services.routing.traefik import WRITER_KEY
from kvstore.shared.instance import Instance, drain_key, drain_value, encode
from kvstore.shared.routes import CLAIM_VALUE, ROUTES_ROOT
from kvstore.shared.shares import TrafficSplit, encode_share, share_key
from tests.support.routing import sites
from tests.support.routing.clients import sending_requests
from tools.launcher.ports import free_ports
from tools.launcher.proxies import Traefik
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow


async def keys(env):
    """Returns Traefik's keys for the test's service, as {key: (value, whether the key has a lease)}."""
    entries = {}
    async with Client(env.endpoint) as client:
        for part in (f"routers/{env.service}", f"services/{env.service}", f"middlewares/{env.service}-retry"):
            prefix = f"{ROOT}/{part}/"
            for kv in (await client.get(prefix, prefix=True)).kvs:
                entries[kv.key.decode()] = (kv.value.decode(), bool(kv.lease))
    return entries


def expected_shared_keys(env, rule, *entrypoints):
    """Returns the expected keys that all instances of the service share, in the format of keys()."""
    keys = shared_keys(env.service, Route(rule, entrypoints))
    return {key: (value, False) for key, value in keys.items()}


def expected_server_keys(env, name, port, weight=100):
    """Returns the expected keys of one instance, in the format of keys()."""
    keys = server_keys(Instance(env.service, name, f"127.0.0.1:{port}", weight=weight))
    return {key: (value, True) for key, value in keys.items()}


async def until_keys(env, expected):
    async def matches():
        return await keys(env) == expected

    await until(matches, f"the keys for Traefik are {expected}")


async def test_keys_of_an_instance_are_deleted_with_it(env):
    first, second = free_ports(2)
    common_keys = expected_shared_keys(env, "Host(`w`)")
    fast_check_flags = ["--traefik=Host(`w`)", "--fall=1", "--timeout=200ms"]
    a = await env.announce("a", *fast_check_flags, port=first)
    await until_keys(env, common_keys | expected_server_keys(env, "a", first))
    await env.announce("b", "--traefik=Host(`w`)", "--weight=7", port=second)
    keys_of_b = expected_server_keys(env, "b", second, 7)
    await until_keys(env, common_keys | expected_server_keys(env, "a", first) | keys_of_b)
    os.kill(env.web_pids["a"], signal.SIGSTOP)  # the instance fails its check
    await until_keys(env, common_keys | keys_of_b)
    os.kill(env.web_pids["a"], signal.SIGCONT)
    await until_keys(env, common_keys | expected_server_keys(env, "a", first) | keys_of_b)
    await a.stop()
    assert await keys(env) == common_keys | keys_of_b, "keys outlived the withdrawal"
    env.kill_web("b")
    await until_keys(env, common_keys)


@pytest.mark.deep
async def test_traefik_keys_after_a_lost_lease_and_a_killed_announcer(env):
    port = free_ports(1)[0]
    expected = expected_shared_keys(env, "Host(`w`)") | expected_server_keys(env, "a", port)
    announcer = await env.announce("a", "--traefik=Host(`w`)", "--ttl=1s", "--grace=300ms", port=port)
    await until_keys(env, expected)
    async with Client(env.endpoint) as client:
        url_key = f"{ROOT}/services/{env.service}/loadbalancer/servers/a/url"
        await client.lease_revoke((await client.get(url_key)).kvs[0].lease)
    await announcer.wait_line("the lease is lost; announcing again")
    await until_keys(env, expected)
    await announcer.kill()
    await until_keys(env, expected_shared_keys(env, "Host(`w`)"))


async def test_latest_rule_is_used_and_other_keys_are_kept(env):
    port = free_ports(1)[0]
    middleware = f"{ROOT}/routers/{env.service}/middlewares/0"
    async with Client(env.endpoint) as client:
        await client.put(middleware, "compress")
    foreign_keys = {middleware: ("compress", False)}
    entrypoint_flags = ["--traefik-entrypoint=web", "--traefik-entrypoint=other"]
    a = await env.announce("a", "--traefik=Host(`old`)", *entrypoint_flags, port=port)
    keys_of_a = expected_server_keys(env, "a", port)
    await until_keys(env, foreign_keys | keys_of_a | expected_shared_keys(env, "Host(`old`)", "web", "other"))
    await a.stop()
    await env.announce("a", "--traefik=Host(`new`)", "--traefik-entrypoint=other", port=port)
    await until_keys(env, foreign_keys | keys_of_a | expected_shared_keys(env, "Host(`new`)", "other"))


@pytest.mark.deep
async def test_traefik_entry_points_and_weights(env, tmp_path):
    traefik = Traefik(env, tmp_path)
    await traefik.start()
    rule = ["--traefik=PathPrefix(`/`)", "--traefik-entrypoint=other"]
    await env.announce("a", *rule)
    await env.announce("b", *rule, "--weight=0")
    async with (
        sending_requests(traefik.other_url) as traffic,
        sending_requests(traefik.url) as other_entry_point,
    ):
        await traffic.until_served_by("a")
        await other_entry_point.until_failing_with("404 404 page not found")
        env.kill_web("a")
        await traffic.until_failing_with("503 no available server")


@pytest.fixture
async def client(store):
    async with Client(store.endpoint) as store_client:
        for prefix in ("/kvstore/", "traefik"):
            await store_client.delete(prefix, prefix=True)
        yield store_client


async def read_values(client, prefix="traefik/"):
    return {kv.key.decode(): kv.value.decode() for kv in (await client.get(prefix, prefix=True)).kvs}


async def until_weights(client, expected):
    """Waits until the servers of `web` have these weights, by port."""

    async def matches():
        entries = await read_values(client, "traefik/http/services/_kv-web/")
        urls = {key.removesuffix("url"): url for key, url in entries.items() if key.endswith("/url")}
        return {
            int(url.rpartition(":")[2]): int(entries[f"{key}weight"]) for key, url in urls.items()
        } == expected

    await until(matches, f"the weights are {expected}")


async def test_route_traefik_routes_by_host_and_path(env, client, tmp_path):
    traefik = Traefik(env, tmp_path)
    await traefik.start()
    await client.delete("traefik/", prefix=True)  # removes the catch-all router of other tests
    await env.kvctl("router", "route", "traefik", "--entrypoint=web")
    async with (
        sites.all_sites(env.endpoint),
        sites.site(client, "SHOP", ["upper.example", "shop.example/Api"]),
    ):
        extra_cases = [
            ("upper.example", "/", "SHOP"),
            ("shop.example", "/Api", "SHOP"),
            ("a.apps.example.", "/", "tenants"),
        ]
        await sites.check_matching(traefik.url, sites.CASES + extra_cases)
        await sites.check_matching(traefik.other_url, [("shop.example", "/", 404)])
        await sites.check_adding_a_site(client, traefik.url)


@pytest.mark.deep
async def test_it_coexists_with_the_keys_of_an_announcer(env, client, tmp_path):
    traefik = Traefik(env, tmp_path)
    await traefik.start()
    await client.delete("traefik/", prefix=True)  # removes the catch-all router of other tests
    await env.kvctl("router", "route", "traefik")
    await env.announce("a", "--traefik=Host(`old.example`)", "--route=new.example")

    async def serves(host):
        return str(await sites.responder(session, traefik.url, host, "/")).split()[0] == "a"

    async with aiohttp.ClientSession() as session:
        for host in ("new.example", "old.example"):
            await until(partial(serves, host), f"{host} is served")


@pytest.mark.deep
async def test_drains_and_traffic_splits_change_the_servers(env, client):
    await env.kvctl("router", "route", "traefik")
    old, new = Instance("web", "a", "127.0.0.1:1"), Instance("web", "b", "127.0.0.1:2", tags=("v2",))
    for instance in (old, new):
        await client.put(instance.key, encode(instance))
    await until_weights(client, {1: 100, 2: 100})
    await client.put(drain_key(old.key), drain_value(0))
    await until_weights(client, {2: 100})
    await client.delete(drain_key(old.key))
    await client.put(share_key("web"), encode_share(TrafficSplit("v2", 0), 0))
    await until(lambda: only_port(client, 1))


async def only_port(client, port):
    return [url for key, url in (await read_values(client)).items() if key.endswith("/url")] == [
        f"http://127.0.0.1:{port}"
    ]


@pytest.mark.deep
async def test_another_copy_takes_over_and_removes_only_its_own_stale_keys(env, client):
    foreign_keys = {
        "traefik/http/routers/mine/rule": "Path(`/`)",
        "traefik/http/services/_kv-s0/loadbalancer/sticky": "",
    }
    for key, value in foreign_keys.items():
        await client.put(key, value)
    for number in range(60):  # enough keys to need several transactions
        await client.put(f"{ROUTES_ROOT}s{number}/s{number}.example/", CLAIM_VALUE)

    async def has_keys(count):
        return len(await read_values(client)) == len(foreign_keys) + 5 + count  # the middlewares have 5 keys

    first = await env.kvctl("first", "route", "traefik")
    await until(partial(has_keys, 60 * 6))
    initial_kvs = (await client.get("traefik/", prefix=True)).kvs
    second = await env.kvctl("second", "route", "traefik")
    await second.wait_line("standing by")
    await first.kill()
    await second.wait_line("writing Traefik's keys")
    await client.put(f"{ROUTES_ROOT}last/last.example/", CLAIM_VALUE)
    await until(partial(has_keys, 61 * 6))
    assert (
        await client.get("traefik/", prefix=True, max_mod_revision=max(kv.mod_revision for kv in initial_kvs))
    ).kvs == initial_kvs
    await client.delete(ROUTES_ROOT, prefix=True)
    await until(partial(has_keys, 0))
    assert foreign_keys.items() < (await read_values(client)).items()
    await second.stop()
    assert await client.value(WRITER_KEY) is None
