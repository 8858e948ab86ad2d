"""`kvstore grpc-proxy start` with real members: watches, reads and leases when a member or the relay fails.

The relay is the process that this command starts.
A hint is an early notification about an instance, sent before its key is committed."""

import asyncio
import contextlib
import re

import pytest

from kvstore.client import Client, Compacted, NoLeader
from kvstore.client.errors import InvalidAuthToken
from kvstore.client.rpc.methods import ANNOUNCE, WATCH
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest
from kvstore.services.routing.hints import receive_hints
from tests.support.http import fetch
from tests.support.relay import Gateway, Relay
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow

LIMIT_S = 30.0


@contextlib.asynccontextmanager
async def hints(announcer, listeners):
    """Announces an instance once all listeners are connected, and yields the keys of the hints that they received."""
    received = []
    listener_tasks = [
        asyncio.create_task(receive_hints(client, b"s/", lambda hint: received.append(hint.key)))
        for client in listeners
    ]
    endpoint = announcer.caller.choice.pinned
    await announcer.caller.connect(endpoint, LIMIT_S)
    announce_stream = announcer.caller.open_stream(endpoint, ANNOUNCE)
    async with asyncio.timeout(LIMIT_S):
        while len(received) < len(listeners):
            received.clear()
            await announce_stream.write(AnnounceRequest(announce=Announcement(key=b"s/a", lease_id=1)))
            await announce_stream.read(LIMIT_S)
            await asyncio.sleep(0.1)
    yield received
    for task in listener_tasks:
        task.cancel()
    await announce_stream.close()


@pytest.fixture
def cluster():
    with running_cluster(size=3) as started:
        yield started


async def test_watches_share_one_upstream_watch_and_survive_the_leader(cluster, tmp_path):
    relay = Relay(tmp_path, cluster.endpoints)
    async with Client(relay.endpoint) as client, Client(cluster.endpoints) as direct_client:
        watches = [client.watch("k", prefix=True) for _ in range(50)]
        for watch in watches:
            await watch.created()
        await direct_client.put("before", "")
        first = (await direct_client.put("k0", "0")).revision
        assert relay.metric("watchers") == 50
        assert relay.metric("watch_sources") == 1

        leader = cluster.leader()
        leader.kill()
        async with Client(
            [member.endpoint for member in cluster.members if member is not leader]
        ) as survivors:
            for number in range(1, 30):
                await survivors.put(f"k{number}", str(number))
        late_watch = client.watch("k", prefix=True, start_revision=first)
        expected = [str(number).encode() for number in range(30)]
        for watch in (*watches, late_watch):
            values = []
            async with asyncio.timeout(20):
                while len(values) < 30:
                    values += [event.kv.value for event in (await anext(watch)).events]
            assert values == expected
    relay.close()


async def test_serializable_reads_continue_without_the_cluster(cluster, tmp_path):
    relay = Relay(tmp_path, cluster.endpoints)
    async with Client(relay.endpoint, timeout_s=20) as client:
        await client.put("service/a", "1")
        await client.put("other", "1")
        for _ in range(5):
            await client.get("service/", prefix=True, serializable=True)
        await client.put("service/b", "2")

        key_count, deadline = 0, asyncio.get_running_loop().time() + 20
        while key_count < 2 or not relay.metric("copy_reads_total"):
            key_count = len((await client.get("service/", prefix=True, serializable=True)).kvs)
            assert asyncio.get_running_loop().time() < deadline, "the range is copied"
        endpoint = client.caller.choice.pinned
        stream = client.caller.open_stream(endpoint, WATCH, require_leader=True)
        await stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
        assert (await stream.read(20)).created
        for member in cluster.members:
            member.kill()
        cached = await client.get("service/", prefix=True, serializable=True)
        assert [kv.value for kv in cached.kvs] == [b"1", b"2"]
        with pytest.raises(NoLeader):
            await stream.read(20)
        assert relay.metric("lost_seconds") > 0
    relay.close()


@pytest.mark.deep
async def test_leases_namespaces_and_the_list_of_relays(cluster, tmp_path):
    flags = ("--namespace=team/", "--resolver-prefix=relays", "--resolver-ttl=10")
    relays = [Relay(tmp_path, cluster.endpoints, *flags) for _ in range(2)]
    async with Client(relays[0].endpoint) as client, Client(cluster.endpoints) as direct_client:
        async with client.lease(2) as lease, client.watch("k") as watch:
            await watch.created()
            await client.put("k", "v", lease=lease.id)
            assert (await direct_client.get("team/k")).kvs[0].lease == lease.id
            assert (await anext(watch)).events[0].kv.key == b"k"
            await asyncio.sleep(3)
            assert not lease.lost.is_set()
        assert not (await direct_client.get("team/k")).kvs
        async with hints(client, [client]) as received:
            assert received[0] == b"s/a" and (await direct_client.get("team/s/a")).kvs
        urls = {url for member in await client.members() for url in member.client_urls}
        assert urls == {relay.endpoint for relay in relays}
    for relay in relays:
        relay.close()


@pytest.mark.deep
async def test_watches_and_reads_survive_every_fault_of_their_relay(tmp_path):
    """The relay reaches the cluster through a gateway, which must skip an unreachable endpoint."""
    with running_cluster() as cluster:
        gateway = Gateway(tmp_path, f"127.0.0.1:{free_ports(1)[0]}", f"http://{cluster.endpoints[0]}")
        relay = Relay(tmp_path, [gateway.endpoint])
        async with (
            Client(relay.endpoint, timeout_s=LIMIT_S) as client,
            Client(cluster.endpoints, timeout_s=LIMIT_S) as direct_client,
        ):

            async def write(*keys):
                return [(await direct_client.put(key, "")).revision for key in keys][-1]

            async def read():
                response = await client.get("k", prefix=True, serializable=True)
                return [kv.key.decode() for kv in response.kvs]

            async def next_keys(count):
                received = []
                while len(received) < count:
                    received += [event.kv.key.decode() for event in (await watch.next(LIMIT_S)).events]
                return received

            async def is_cached():
                await read()
                return bool(relay.metric("copied_bytes"))

            async def reports_stale_reads():
                return "serializable reads are" in await asyncio.to_thread(relay.page, "/health")

            watch = client.watch("k", prefix=True)
            await watch.created()
            await write("k1")
            assert await next_keys(1) == ["k1"]
            await until(is_cached)

            gateway.kill()
            await write("k2", "k3")
            await until(reports_stale_reads)
            assert await read() == ["k1"]
            gateway.start()
            assert await next_keys(2) == ["k2", "k3"]
            assert await read() == ["k1", "k2", "k3"]

            relay.kill()
            await write("k4")
            relay.start()
            await write("k5")
            assert await next_keys(2) == ["k4", "k5"]
            await until(is_cached)

            gateway.kill()
            await direct_client.compact(await write("k6", "k7"))
            await write("k8")
            gateway.start()
            with pytest.raises(Compacted):
                await next_keys(1)
            assert await read() == [f"k{number}" for number in range(1, 9)]
        assert gateway.stop() == 0  # the gateway stops although the relay is still connected
        assert "Traceback" not in gateway.log_tail()
        relay.close()


async def test_an_old_token_reads_no_new_value_after_a_password_change(tmp_path):
    with (
        running_cluster(flags=["--bcrypt-cost=4"]) as cluster,
        contextlib.closing(Relay(tmp_path, cluster.endpoints)) as relay,
    ):
        calls = cluster.members[0].calls
        calls("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="old"))
        calls("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        calls("Auth/AuthEnable", pb.AuthEnableRequest())
        token = calls("Auth/Authenticate", pb.AuthenticateRequest(name="root", password="old")).token
        async with (
            Client(relay.endpoint, token=token) as client,
            Client(cluster.endpoints, user="root", password="new") as writer,
            client.watch("k") as watch,
        ):

            async def is_cached():
                await client.get("k", serializable=True)
                return relay.metric("copy_reads_total") > 2

            await until(is_cached)
            change = pb.AuthUserChangePasswordRequest(name="root", password="new")
            calls("Auth/UserChangePassword", change, metadata=(("token", token),))
            await writer.put("k", "secret")
            with pytest.raises(InvalidAuthToken):
                await watch.next(LIMIT_S)
            with pytest.raises(InvalidAuthToken):
                await client.get("k", serializable=True)


async def test_clients_share_one_stream_of_hints(tmp_path):
    with running_cluster() as cluster:
        relay = Relay(tmp_path, cluster.endpoints)
        async with (
            Client(relay.endpoint) as client,
            Client(cluster.endpoints) as direct_client,
            hints(direct_client, [client] * 3) as received,
        ):
            assert received == [b"s/a"] * 3
            _, page = await asyncio.to_thread(fetch, f"http://{cluster.endpoints[0]}/metrics")
            started = re.search(r'grpc_server_started_total{.*grpc_method="Hints".*} (\S+)', page)
            assert started is not None and float(started[1]) == 1
        relay.close()
