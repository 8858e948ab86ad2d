"""The Lock and Election services over gRPC, on etcd and on kvstore."""

import asyncio

import grpc
import pytest

from kvstore.client import Client
from kvstore.member.api.access import REQUESTS
from kvstore.pb import v3electionpb_pb2 as election
from tools.launcher.calls import response_class
from tools.launcher.waiting import until

TIMEOUT_S = 15.0


class Caller:
    """Calls the Lock and Election services. Each test uses its own name as the name of the lock or election."""

    def __init__(self, channel, client, name):
        self.client = client
        self.name = name.encode()
        self._channel = channel

    def _call(self, path, kind="unary_unary", **fields):
        request = REQUESTS[path](**fields)
        method = getattr(self._channel, kind)(
            path, type(request).SerializeToString, response_class(type(request)).FromString
        )
        return method(request, timeout=TIMEOUT_S)

    def lock(self, lease):
        return self._call("/v3lockpb.Lock/Lock", name=self.name, lease=lease)

    def unlock(self, key):
        return self._call("/v3lockpb.Lock/Unlock", key=key)

    def campaign(self, lease, value):
        return self._call("/v3electionpb.Election/Campaign", name=self.name, lease=lease, value=value)

    def proclaim(self, leader, value):
        return self._call("/v3electionpb.Election/Proclaim", leader=leader, value=value)

    def resign(self, leader):
        return self._call("/v3electionpb.Election/Resign", leader=leader)

    def leader(self):
        return self._call("/v3electionpb.Election/Leader", name=self.name)

    def observe(self):
        return self._call("/v3electionpb.Election/Observe", "unary_stream", name=self.name)

    async def lease(self, ttl_s=60):
        return (await self.client.lease_grant(ttl_s)).id

    async def wait_for_keys(self, count):
        """Waits until exactly `count` keys exist under the name, and returns them, oldest first."""

        async def matching_keys():
            keys = await self.client.get(self.name + b"/", prefix=True, sort_target="create")
            return len(keys.kvs) == count and [kv.key for kv in keys.kvs]

        return await until(matching_keys, f"{count} keys")


@pytest.fixture
async def caller(endpoint, request):
    name = request.node.name.partition("[")[0]
    async with grpc.aio.insecure_channel(endpoint) as channel, Client(endpoint) as client:
        yield Caller(channel, client, name)


async def error_of(call):
    """Awaits a call that must fail, and returns its status code and message."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code().name, caught.value.details() or ""


async def test_lock_is_granted_in_order_of_the_requests(caller):
    leases = [await caller.lease() for _ in range(3)]
    first = await caller.lock(leases[0])
    assert first.key == caller.name + b"/%x" % leases[0]
    assert (await caller.lock(leases[0])).key == first.key  # this lease already holds the lock
    waiters = []
    for number, lease in enumerate(leases[1:], start=2):
        waiters.append(asyncio.ensure_future(caller.lock(lease)))
        await caller.wait_for_keys(number)
    assert not any(call.done() for call in waiters)
    unlock_response = await caller.unlock(first.key)
    second = await waiters[0]
    assert second.key == caller.name + b"/%x" % leases[1]
    assert second.header.revision >= unlock_response.header.revision > first.header.revision
    assert not waiters[1].done()
    await caller.client.lease_revoke(leases[1])
    assert (await waiters[1]).key == caller.name + b"/%x" % leases[2]


async def test_a_lock_request_without_a_lease_is_granted_a_lease(caller):
    lock_response = await caller.lock(0)
    lease = int(lock_response.key.rpartition(b"/")[2], 16)
    status = await caller.client.lease_time_to_live(lease, keys=True)
    assert (status.granted_ttl_s, status.keys) == (60, [lock_response.key])


async def test_invalid_lock_requests_are_refused(caller, request):
    """etcd implements these calls with an internal client, which turns the status code into UNKNOWN."""
    etcd_code = "UNKNOWN" if request.node.callspec.params["cluster"] == "etcd" else ""
    missing = await error_of(caller.lock(12345))
    assert missing == (etcd_code or "NOT_FOUND", "etcdserver: requested lease not found")
    empty = await error_of(caller.unlock(b""))
    assert empty == (etcd_code or "INVALID_ARGUMENT", "etcdserver: key is not provided")


async def test_unrelated_keys_do_not_hold_a_lock(caller, request):
    for number in range(20):
        await caller.client.put(caller.name + b"/setting-%d" % number, b"older than the lock")
    if request.node.callspec.params["cluster"] == "etcd":  # as DIFFERENCES.md says
        assert (await caller.leader()).kv.value == b"older than the lock"
        return
    assert await error_of(caller.leader()) == ("UNKNOWN", "election: no leader")
    stream = caller.observe()
    campaign_response = await caller.campaign(await caller.lease(), b"mine")
    assert (await caller.leader()).kv.value == (await stream.read()).kv.value == b"mine"
    waiter = asyncio.ensure_future(caller.lock(await caller.lease()))
    await caller.wait_for_keys(22)
    assert not waiter.done()
    await caller.resign(campaign_response.leader)
    await waiter


async def test_an_election_from_end_to_end(caller):
    assert await error_of(caller.leader()) == ("UNKNOWN", "election: no leader")
    observer = caller.observe()
    first, second = await caller.lease(), await caller.lease()
    victory = await caller.campaign(first, b"one")
    assert victory.leader.key == caller.name + b"/%x" % first
    assert (victory.leader.name, victory.leader.lease, victory.leader.rev) == (
        caller.name,
        first,
        victory.header.revision,
    )
    assert (await observer.read()).kv.value == b"one"
    second_victory = await caller.campaign(first, b"one and a half")
    assert second_victory.leader == victory.leader
    assert (await observer.read()).kv.value == b"one and a half"
    proclamation = await caller.proclaim(victory.leader, b"two")
    assert proclamation.header.revision > victory.header.revision
    observation = await observer.read()
    assert (observation.kv.value, observation.kv.create_revision) == (b"two", victory.leader.rev)
    successor = asyncio.ensure_future(caller.campaign(second, b"three"))
    await caller.wait_for_keys(2)
    assert (await caller.leader()).kv.value == b"two"
    await caller.resign(victory.leader)
    assert (await successor).leader.lease == second
    assert (await observer.read()).kv.value == b"three"
    assert await error_of(caller.proclaim(victory.leader, b"late")) == ("UNKNOWN", "election: not leader")
    await caller.resign(victory.leader)  # resigning again has no effect
    assert (await caller.leader()).kv.value == b"three"
    observer.cancel()


@pytest.mark.parametrize("kind", ["lock", "campaign"])
async def test_a_cancelled_request_deletes_its_key(caller, kind):
    caller.name += kind.encode()
    value_args = (b"value",) if kind == "campaign" else ()
    await getattr(caller, kind)(await caller.lease(), *value_args)
    holder_keys = await caller.wait_for_keys(1)
    waiter = getattr(caller, kind)(await caller.lease(), *value_args)
    task = asyncio.ensure_future(waiter)
    await caller.wait_for_keys(2)
    waiter.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await caller.wait_for_keys(1) == holder_keys


async def test_unlock_deletes_any_key(caller):
    """Unlock deletes the given key, even if it is not a lock, does not exist, or is another client's lock."""
    put_result = await caller.client.put("not-a-lock", "x")
    unlock_response = await caller.unlock(b"not-a-lock")
    assert unlock_response.header.revision == put_result.revision + 1
    assert (await caller.unlock(b"not-a-lock")).header.revision == put_result.revision + 1
    assert not (await caller.client.get("not-a-lock")).kvs
    lock_response = await caller.lock(await caller.lease())
    waiter = asyncio.ensure_future(caller.lock(await caller.lease()))
    await caller.wait_for_keys(2)
    await caller.unlock(lock_response.key)  # releases the holder's lock
    assert (await waiter).key != lock_response.key


def with_fields(leader, **fields):
    """Returns a copy of a leader key with some fields replaced."""
    return election.LeaderKey(**{**{field.name: value for field, value in leader.ListFields()}, **fields})


async def test_modified_leader_keys(caller, request):
    """Covers a stale leader key, one whose lease has expired, and one without a lease. Without a lease, the candidate
    would remain the leader forever, so etcd grants a lease of 60 seconds.
    """
    leader_key = (await caller.campaign(await caller.lease(), b"one")).leader
    stale = with_fields(leader_key, rev=leader_key.rev - 1)
    assert await error_of(caller.proclaim(stale, b"two")) == ("UNKNOWN", "election: not leader")
    assert (await caller.resign(stale)).header.revision == leader_key.rev
    assert (await caller.leader()).kv.value == b"one"
    code = "UNKNOWN" if request.node.callspec.params["cluster"] == "etcd" else "NOT_FOUND"
    error = await error_of(caller.proclaim(with_fields(leader_key, lease=4711), b"two"))
    assert error == (code, "etcdserver: requested lease not found")
    await caller.proclaim(with_fields(leader_key, lease=0), b"two")
    kv = (await caller.leader()).kv
    assert kv.value == b"two"
    assert kv.lease not in (0, leader_key.lease)
    assert (await caller.client.lease_time_to_live(kv.lease)).granted_ttl_s == 60


@pytest.mark.parametrize(("kind", "recipe"), [("lock", "mutex"), ("campaign", "election")])
async def test_a_request_fails_when_its_lease_ends(caller, request, kind, recipe):
    """etcd reports a won election although the candidate's key is gone. Its mutex checks the key again after waiting,
    but its election does not."""
    caller.name += kind.encode()
    value_args = (b"value",) if kind == "campaign" else ()
    await getattr(caller, kind)(await caller.lease(), *value_args)
    lease = await caller.lease()
    waiter = asyncio.ensure_future(getattr(caller, kind)(lease, *value_args))
    holder, _ = await caller.wait_for_keys(2)
    await caller.client.lease_revoke(lease)
    await caller.unlock(holder)
    if request.node.callspec.params["cluster"] == "etcd" and kind == "campaign":
        assert (await waiter).leader.lease == lease
    else:
        assert await error_of(waiter) == ("UNKNOWN", f"{recipe}: session is expired")
    assert await error_of(caller.leader()) == ("UNKNOWN", "election: no leader")
