"""Announcers delete the claims that no instance lists, with a number of watches that does not depend on the claims."""

import asyncio
import contextlib
from dataclasses import replace
from random import Random

import pytest

from kvstore.catalog.instance import Instance, encode, prefix
from kvstore.catalog.routes import claims_prefix
from kvstore.client import Client
from kvstore.services.readiness import route_claims
from kvstore.services.readiness.route_claims import RouteClaims
from tests.support.depth import scaled
from tools.launcher.waiting import until


class Service:
    """Stored instances, each with a task that maintains its claims. Records the watches that are open."""

    def __init__(self, env, stack):
        self._env, self._stack = env, stack
        self.clients, self.instances, self.watches, self._keepers = [], {}, [], {}

    async def connect(self, count):
        self.clients += [
            await self._stack.enter_async_context(Client(self._env.endpoint)) for _ in range(count)
        ]

    async def add(self, number, route):
        instance = Instance(self._env.service, f"i{number}", "127.0.0.1:1", routes=(route,))
        await self.store(number, instance)
        keeper = RouteClaims(self.clients[number % len(self.clients)])
        keeper.set_instance(instance)
        self._keepers[number] = asyncio.create_task(keeper.run())
        self._stack.push_async_callback(self.stop_keeper, number)

    async def store(self, number, instance):
        self.instances[number] = instance
        await self.clients[0].put(instance.key, encode(instance))

    async def stop_keeper(self, number):
        self._keepers[number].cancel()
        await asyncio.wait([self._keepers[number]])

    async def until_claims_match(self):
        root = claims_prefix(self._env.service)
        listed = {root + f"{route}/".encode() for one in self.instances.values() for route in one.routes}

        async def matches():
            return {kv.key for kv in (await self.clients[0].get(root, prefix=True)).kvs} == listed

        await until(matches, f"the claims {listed}")

    async def until_all_clients_watch_instances(self):
        root = claims_prefix(self._env.service)
        await until(lambda: {client for client, key in self.watches if key != root} == set(self.clients))


@pytest.fixture
async def service(env, monkeypatch):
    wait_event = route_claims.wait_event

    async def recorded_wait(client, kind, key, *args, **options):
        service.watches.append((client, key))
        try:
            await wait_event(client, kind, key, *args, **options)
        finally:
            service.watches.remove((client, key))

    monkeypatch.setattr(route_claims, "wait_event", recorded_wait)
    monkeypatch.setattr(route_claims, "UNLISTED_S", 0.05)
    monkeypatch.setattr(route_claims, "SETTLE_S", 0.0)
    monkeypatch.setattr(route_claims, "RENEW_S", 3600.0)  # A renewal would hide a missed change.
    async with contextlib.AsyncExitStack() as stack:
        service = Service(env, stack)
        yield service
    async with Client(env.endpoint) as client:
        for root in (prefix(env.service), claims_prefix(env.service)):
            await client.delete(root, prefix=True)


@pytest.mark.parametrize("client_count", [1, 12])
async def test_cleanup_of_many_claims_needs_one_watch_per_client(service, client_count):
    await service.connect(client_count)
    for number in range(12):
        await service.add(number, f"t{number}.example")
    await service.until_claims_match()
    await service.until_all_clients_watch_instances()
    await until(
        lambda: len(service.watches) == 12 + client_count, "one more watch per instance, of the claims"
    )


@pytest.mark.parametrize("client_count", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("seed", range(scaled(2)))
async def test_exactly_the_unlisted_claims_are_deleted(service, seed, client_count):
    """Instances leave, or drop their route without cleaning up. The watches go from many claims to few."""
    random = Random(seed)
    numbers = list(range(10))
    await service.connect(client_count)
    for number in numbers:
        await service.add(number, f"t{number % 8}.example")
    await service.until_claims_match()
    # With seed 0, the instances leave in the order in which they queued for the cleanup.
    for number in random.sample(numbers, 9) if seed else numbers[:9]:
        await service.stop_keeper(number)
        # The change comes before or after the next cleanup's list.
        await asyncio.sleep(random.choice([0, 0.1]))
        if random.random() < 0.5:
            await service.store(number, replace(service.instances[number], routes=()))
        else:
            await service.clients[0].delete(service.instances.pop(number).key)
        await service.until_claims_match()
