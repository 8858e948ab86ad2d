"""Whenever the store loses all claims, a competing service gives a route's previous owner time to claim it again."""

import asyncio
import itertools

import pytest

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import CLAIM_VALUE, ROUTES_ROOT, claim_key, parse_route
from kvstore.client import Client
from kvstore.client.threads.cancellation import stop
from kvstore.services.readiness import route_claims
from kvstore.services.readiness.route_claims import RouteClaims
from tools.launcher.waiting import until

ROUTE = "shop.example"


@pytest.mark.parametrize("call_count", range(4))
async def test_a_competitor_yields_wherever_the_loss_falls_in_a_renewal(env, monkeypatch, caplog, call_count):
    for name, seconds in {"RENEW_S": 0.04, "SETTLE_S": 0.0, "CONFLICT_S": 0.0, "YIELD_S": 3600.0}.items():
        monkeypatch.setattr(route_claims, name, seconds)
    async with Client(env.endpoint) as client, Client(env.endpoint) as operator:
        await operator.put(claim_key("owner", parse_route(ROUTE)), CLAIM_VALUE)
        calls, is_lost = itertools.count(), asyncio.Event()

        def preceded_by_loss(method):
            async def call(*arguments, **options):
                if next(calls) == call_count:
                    await asyncio.shield(lose_claims())
                return await method(*arguments, **options)

            return call

        async def lose_claims():
            await operator.delete(ROUTES_ROOT, prefix=True)
            is_lost.set()

        competitor = RouteClaims(client)
        competitor.set_instance(Instance(env.service, "i0", "127.0.0.1:1", routes=(ROUTE,)))
        task = asyncio.create_task(competitor.run())
        try:
            await until(lambda: "belongs to the service owner" in caplog.text)
            for name in ("get", "lease_keep_alive_once"):
                monkeypatch.setattr(client, name, preceded_by_loss(getattr(client, name)))
            await is_lost.wait()
            await asyncio.sleep(0.3)
            assert not (await operator.get(ROUTES_ROOT, prefix=True)).kvs
        finally:
            await stop(task)
            await operator.delete(ROUTES_ROOT, prefix=True)


async def test_a_service_that_was_given_the_route_does_not_yield_it(env, monkeypatch, caplog):
    for name, seconds in {"RENEW_S": 3600.0, "SETTLE_S": 0.0, "CONFLICT_S": 0.0, "YIELD_S": 3600.0}.items():
        monkeypatch.setattr(route_claims, name, seconds)
    old_key, new_key = (claim_key(service, parse_route(ROUTE)) for service in ("owner", env.service))
    async with Client(env.endpoint) as client:
        await client.put(old_key, CLAIM_VALUE)
        successor = RouteClaims(client)
        successor.set_instance(Instance(env.service, "i0", "127.0.0.1:1", routes=(ROUTE,)))
        task = asyncio.create_task(successor.run())
        try:
            await until(lambda: "belongs to the service owner" in caplog.text)
            await client.delete(old_key)
            await until(lambda: not successor._foreign_routes)
            await client.delete(ROUTES_ROOT, prefix=True)
            await until(lambda: client.value(new_key))
        finally:
            await stop(task)
            await client.delete(ROUTES_ROOT, prefix=True)
