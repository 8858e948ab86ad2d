"""A route keeps its rules when its private instances are gone, with real announcers, a real proxy and kvctl."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.catalog.access import Access
from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.routes import CLAIM_VALUE, ROUTES_ROOT, claim_key, parse_route, rules_key
from kvstore.catalog.shares import TrafficSplit, encode_share, share_key
from kvstore.client import Client
from kvstore.client.threads.cancellation import stop
from kvstore.services.readiness.route_claims import RouteClaims
from kvstore.services.readiness.stored import load_routes
from tests.integration.routing.private.visits import ENTRIES, GUEST, OFFICE, OUTSIDE, TEAM, request, visit
from tests.integration.routing.switching.site import outcome
from tools.launcher.waiting import until

STORES = ("kvstore",)
SITE = "app.example"
ROUTE = parse_route(SITE)
OLD, NEW = ENTRIES[TEAM], ENTRIES[GUEST]


class Replicas:
    """Stores instances, and maintains their claims and rules as their announcers do."""

    def __init__(self, client, service):
        self.client, self.service, self.running = client, service, {}

    async def start(self, name, password="", **fields):
        instance = Instance(self.service, name, "127.0.0.1:1", tags=(name,), routes=(SITE,))
        instance = replace(instance, access=Access((), (password,)) if password else None, **fields)
        await self.client.put(instance.key, encode(instance))
        claims = RouteClaims(self.client)
        claims.set_instance(instance)
        self.running[name] = instance, asyncio.create_task(claims.run())

    async def stop(self, name):
        instance, task = self.running.pop(name)
        await stop(task)
        await self.client.delete(instance.key)

    async def shift(self, tag, percent):
        await self.client.put(share_key(self.service), encode_share(TrafficSplit(tag, percent), 0))

    async def settle_on(self, *passwords):
        """Waits until the record has these passwords, and checks that the announcers then leave it alone."""

        async def has_them():
            rules = (await load_routes(self.client)).stored_rules.get(self.service, {}).get(SITE)
            return set(rules.passwords if rules else ()) == set(passwords)

        await until(has_them)
        key = rules_key(self.service, ROUTE)
        before = (await self.client.get(key)).kvs
        await asyncio.sleep(0.3)
        assert (await self.client.get(key)).kvs == before and not any(kv.lease for kv in before)


@pytest.fixture
async def replicas(env):
    async with Client(env.endpoint) as client:
        found = Replicas(client, env.service)
        yield found
        for name in list(found.running):
            await found.stop(name)
        await client.delete(ROUTES_ROOT, prefix=True)


async def test_the_record_follows_the_live_password(replicas):
    await replicas.shift("v2", 0)
    await replicas.start("v1", OLD)
    await replicas.start("v2", NEW)
    await replicas.settle_on(OLD)
    await replicas.shift("v2", 50)
    await replicas.settle_on(OLD, NEW)
    await replicas.shift("v2", 100)
    await replicas.settle_on(NEW)
    await replicas.stop("v2")  # The standby serves now, but does not bring its password back.
    await replicas.settle_on(NEW)


async def test_only_an_instance_with_a_share_makes_the_route_public(replicas):
    await replicas.shift("open", 0)
    await replicas.start("v1", OLD)
    await replicas.start("open", allows_all=True)
    await replicas.settle_on(OLD)
    await replicas.stop("v1")
    await replicas.settle_on(OLD)
    await replicas.shift("open", 100)
    await replicas.settle_on()


@pytest.mark.slow
async def test_an_operators_route_keeps_the_rules_of_instances_without_routes(replicas):
    await replicas.client.put(claim_key(replicas.service, ROUTE), CLAIM_VALUE)
    await replicas.start("v1", OLD, routes=())
    await replicas.settle_on(OLD)


async def test_the_rules_outlast_their_instance_and_the_claim_until_the_route_is_released(env, replicas):
    proxy = await env.kvctl("proxy", "route", "builtin", "--listen=127.0.0.1:0")
    address, client = (await proxy.wait_line("listening on (.*)"))[1], replicas.client

    async def gets(*statuses, host=SITE):
        visits = (visit(address, source, request(host)) for source in (OFFICE, OUTSIDE))
        return tuple(status for status, _ in await asyncio.gather(*visits)) == statuses

    private = await env.announce("private", f"--route={SITE}", f"--allow={OFFICE}")
    await until(lambda: is_stored(client, env.service))
    await private.stop()
    await client.delete(claim_key(env.service, ROUTE))
    forgetful = await env.announce("forgetful", f"--route={SITE}", "--route=www.example")
    await until(lambda: gets(200, 200, host="www.example"))
    await until(lambda: gets(200, 403))
    code, output = await release(env)
    assert code == 0 and "deleted the stored access rules" in output
    await until(lambda: gets(200, 200))
    # Otherwise it would claim the route again after the fixture has deleted the claims.
    await forgetful.stop()


async def test_a_route_without_a_claim_can_be_released(env, replicas):
    await replicas.start("v1", OLD)
    await replicas.settle_on(OLD)
    await replicas.stop("v1")
    await replicas.client.delete(claim_key(env.service, ROUTE))
    assert [(await release(env))[0] for _ in range(2)] == [0, 1]
    assert not await is_stored(replicas.client, env.service)


async def release(env):
    return await outcome(await env.kvctl("release", "services", "release", SITE))


async def is_stored(client, service):
    return bool((await client.get(rules_key(service, ROUTE))).kvs)
