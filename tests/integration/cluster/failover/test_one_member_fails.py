"""A client behind the gRPC proxy survives every failure of one member that it survives without the proxy."""

import asyncio

import pytest

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.pb.etcdserverpb_pb2 import MoveLeaderRequest
from kvstore.services.readiness.registration import Registration
from tests.integration.cluster.failover.faults import FAULTS, faulty_cluster, member_with_id
from tests.support.relay import ROUTES, endpoints_through
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow
TTL_S = 6
INSTANCE = Instance("web", "a", "10.0.0.1:80")
CASES = [
    pytest.param(fault, route, marks=() if (fault, route) == ("hangs", "proxy") else pytest.mark.deep)
    for fault in FAULTS
    for route in ROUTES
]


@pytest.mark.parametrize(("fault", "route"), CASES)
async def test_instances_locks_watches_and_writes_survive_a_follower(fault, route, tmp_path):
    with (
        faulty_cluster() as (cluster, faults),
        endpoints_through(route, cluster.endpoints, tmp_path) as endpoints,
    ):
        async with Client(endpoints) as client, asyncio.TaskGroup() as group:
            registration = Registration(client, 1000 * TTL_S)
            registration.want(INSTANCE)
            announcer = group.create_task(registration.run())

            async def stored():
                return (await client.get(INSTANCE.key)).kvs

            before = await until(stored, "the announcement")
            used = member_with_id(cluster, (await client.status()).member_id)
            if used is cluster.leader():
                other = next(member for member in cluster.members if member is not used)
                used.calls(
                    "Maintenance/MoveLeader", MoveLeaderRequest(targetID=other.status().header.member_id)
                )
            async with client.lock("job", ttl_s=TTL_S) as lock, client.watch("key") as watch:
                with getattr(faults, fault)(used):
                    await lock.sleep(TTL_S + 1)
                    assert await stored() == before
                    assert (await client.txn([lock.held])).succeeded
                    await client.put("key", "value")
                    assert (await watch.next(30)).events
            announcer.cancel()
