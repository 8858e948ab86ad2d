"""The keys that kvctl announce --traefik stores in kvstore and in etcd, and what Traefik makes of them."""

import os
import signal

from kvstore.client import Client
from kvstore.services.readiness.traefik_schema import ROOT, Route, server_keys, shared_keys
from kvstore.shared.instance import Instance
from tests.support.programs import free_ports
from tests.support.routing.programs import sending_requests
from tests.support.routing.proxies import Traefik
from tests.support.waiting import until


async def keys(env):
    """Traefik's keys of the test's service: {key: (value, whether it has a lease)}."""
    found = {}
    async with Client(env.endpoint) as client:
        for part in (f"routers/{env.service}", f"services/{env.service}", f"middlewares/{env.service}-retry"):
            prefix = f"{ROOT}/{part}/"
            for kv in (await client.get(prefix, prefix=True)).kvs:
                found[kv.key.decode()] = (kv.value.decode(), bool(kv.lease))
    return found


def shared(env, rule, *entrypoints):
    keys = shared_keys(env.service, Route(rule, entrypoints))
    return {key: (value, False) for key, value in keys.items()}


def server(env, name, port, weight=100):
    keys = server_keys(Instance(env.service, name, f"127.0.0.1:{port}", weight=weight))
    return {key: (value, True) for key, value in keys.items()}


async def until_keys(env, expected):
    async def holds():
        return await keys(env) == expected

    await until(holds, f"the keys for Traefik are {expected}")


async def test_keys_of_an_instance_are_deleted_with_it(env):
    first, second = free_ports(2)
    all_of_them = shared(env, "Host(`w`)")
    quick = ["--traefik=Host(`w`)", "--fall=1", "--timeout=200ms"]
    a = await env.announce("a", *quick, port=first)
    await until_keys(env, all_of_them | server(env, "a", first))
    await env.announce("b", "--traefik=Host(`w`)", "--weight=7", port=second)
    of_b = server(env, "b", second, 7)
    await until_keys(env, all_of_them | server(env, "a", first) | of_b)
    os.kill(env.webs["a"], signal.SIGSTOP)  # it is not ready any more
    await until_keys(env, all_of_them | of_b)
    os.kill(env.webs["a"], signal.SIGCONT)
    await until_keys(env, all_of_them | server(env, "a", first) | of_b)
    await a.stop()
    assert await keys(env) == all_of_them | of_b, "gone when it is withdrawn, not later"
    env.kill_web("b")
    await until_keys(env, all_of_them)


async def test_traefik_keys_after_a_lost_lease_and_a_killed_announcer(env):
    port = free_ports(1)[0]
    expected = shared(env, "Host(`w`)") | server(env, "a", port)
    announcer = await env.announce("a", "--traefik=Host(`w`)", "--ttl=1s", "--grace=300ms", port=port)
    await until_keys(env, expected)
    async with Client(env.endpoint) as client:
        at = f"{ROOT}/services/{env.service}/loadbalancer/servers/a/url"
        await client.lease_revoke((await client.get(at)).kvs[0].lease)
    await announcer.wait_line("the lease is lost; announcing again")
    await until_keys(env, expected)
    await announcer.kill()
    await until_keys(env, shared(env, "Host(`w`)"))


async def test_latest_rule_is_used_and_other_keys_are_kept(env):
    port = free_ports(1)[0]
    middleware = f"{ROOT}/routers/{env.service}/middlewares/0"
    async with Client(env.endpoint) as client:
        await client.put(middleware, "compress")
    stays = {middleware: ("compress", False)}
    both = ["--traefik-entrypoint=web", "--traefik-entrypoint=other"]
    a = await env.announce("a", "--traefik=Host(`old`)", *both, port=port)
    of_a = server(env, "a", port)
    await until_keys(env, stays | of_a | shared(env, "Host(`old`)", "web", "other"))
    await a.stop()
    await env.announce("a", "--traefik=Host(`new`)", "--traefik-entrypoint=other", port=port)
    await until_keys(env, stays | of_a | shared(env, "Host(`new`)", "other"))


async def test_traefik_entry_points_and_weights(env, tmp_path):
    traefik = Traefik(env, tmp_path)
    await traefik.start()
    rule = ["--traefik=PathPrefix(`/`)", "--traefik-entrypoint=other"]
    await env.announce("a", *rule)
    await env.announce("b", *rule, "--weight=0")
    async with sending_requests(traefik.other_url) as answers, sending_requests(traefik.url) as strangers:
        await answers.answered_by("a")
        await strangers.until_failing_with("404 404 page not found")
        env.kill_web("a")
        await answers.until_failing_with("503 no available server")
