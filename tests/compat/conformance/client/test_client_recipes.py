"""Tests locks, elections, queues and views on kvstore and on etcd. test_client_recipes_failover.py tests their
guarantees during leader changes."""

import asyncio
import contextlib
import random

import pytest

from kvstore.client import Op
from kvstore.client.errors import ClientError, LeaseLost, OutcomeUnknown
from kvstore.client.recipes import _backlog
from kvstore.client.rpc.methods import PUT, TXN
from tests.support.recipes import until_queued
from tools.launcher.waiting import until


async def test_a_lock_is_exclusive_and_granted_in_request_order(client):
    order, holders = [], 0

    async def work(number):
        nonlocal holders
        async with client.lock("job") as lock:
            holders += 1
            assert holders == 1
            order.append((lock.token, number))
            await asyncio.sleep(0)
            holders -= 1

    async with client.lock("job") as lock:
        tasks = []
        for number in range(4):
            tasks.append(asyncio.create_task(work(number)))
            await until_queued(client, "job/", number + 2)
        assert (await client.txn([lock.held], [Op.get("any")])).succeeded
    await asyncio.gather(*tasks)
    assert not (await client.txn([lock.held], [Op.get("any")])).succeeded, (
        "the lock is still held after its release"
    )
    assert [number for _, number in order] == [0, 1, 2, 3]
    assert order == sorted(order), "fencing tokens must increase"
    assert await client.values("job/") == {}


async def test_a_lost_lease_is_reported_and_guarded_writes_fail(client):
    with pytest.raises(LeaseLost):
        async with client.lock("job", ttl_s=1) as lock:
            assert (await client.txn([lock.held], [Op.put("state", "mine")])).succeeded
            for lease in await client.leases():
                await client.lease_revoke(lease)
            await lock.wait_lost()
            assert lock.is_lost
            assert not (await client.txn([lock.held], [Op.put("state", "stale")])).succeeded
    assert await client.value("state") == b"mine"


async def test_a_waiter_whose_lease_is_revoked_does_not_get_the_lock(client):
    async with client.lock("job"):
        waiter = asyncio.create_task(client.lock("job", ttl_s=60).acquire())
        await until_queued(client, "job/", 2)
        *_, waiter_kv = (await client.get("job/", prefix=True, sort_target="create", sort_order="ascend")).kvs
        await client.lease_revoke(waiter_kv.lease)
    with pytest.raises(LeaseLost):
        await waiter


async def test_read_locks_are_shared_and_write_locks_are_exclusive(client):
    async with client.read_lock("rw"), client.read_lock("rw", timeout_s=0):
        with pytest.raises(TimeoutError):
            await client.write_lock("rw").acquire(0)
        writer = asyncio.create_task(client.write_lock("rw").acquire())
        await until_queued(client, "rw/write/", 1)
        with pytest.raises(TimeoutError):  # a new reader queues behind the waiting writer
            await client.read_lock("rw").acquire(0)
    await writer


async def test_an_observer_sees_proclamations_and_a_new_leader(client):
    leader_values = asyncio.Queue()

    async def follow():
        async for leader in client.observe_leader("boss"):
            await leader_values.put(leader.value)

    follower = asyncio.create_task(follow())
    assert await client.leader("boss") is None
    async with client.leadership("boss", "a") as leadership:
        assert await leader_values.get() == b"a"
        await leadership.proclaim("b")
        assert await leader_values.get() == b"b"
        leader = await client.leader("boss")
        assert leader is not None and (leader.value, leader.token) == (b"b", leadership.token)
        successor = asyncio.create_task(client.leadership("boss", "c").acquire())
        await until_queued(client, "boss/", 2)
    assert await successor > leader.token
    assert await leader_values.get() == b"c"
    follower.cancel()


@pytest.mark.parametrize("seed", range(3))
async def test_consumers_that_read_ahead_get_each_value_once_and_in_order(client, seed):
    """The keys are not in the order of their values, as if the producers' clocks differed."""
    rng, consumers, numbers = random.Random(seed), [client.queue("jobs") for _ in range(3)], range(160)
    skew = [0, 5, 1000][seed]
    for number in numbers:
        await client.put(f"jobs/{10**18 + number + rng.randint(0, skew)}-{number:08x}", str(number))
    taken = []
    while len(taken) < len(numbers) - 3:
        consumer = rng.choice(consumers)
        taken += [
            int(await consumer.get(0))
            for _ in range(min(rng.choice([1, 1, 30]), len(numbers) - 3 - len(taken)))
        ]
    taken += sorted(map(int, await asyncio.gather(*(consumer.get(0) for consumer in consumers))))
    assert taken == list(numbers)
    with pytest.raises(TimeoutError):
        await consumers[0].get(0)


@pytest.mark.parametrize("backlog", [9, 150])
async def test_a_new_consumer_makes_the_store_sort_a_backlog_once(client, monkeypatch, backlog):
    for number in range(backlog):
        await client.put(f"jobs/{10**18 + number}", str(number))
    sorts, first_matching = [], _backlog.first_matching

    def counted(*arguments, **options):
        sorts.append(options)
        return first_matching(*arguments, **options)

    monkeypatch.setattr(_backlog, "first_matching", counted)
    queue, count = client.queue("jobs"), min(backlog, _backlog.BATCH_MIN)
    assert [int(await queue.get(0)) for _ in range(count)] == list(range(count))
    assert len(sorts) == 1


async def test_a_priority_queue_returns_the_lowest_priority_number_first(client):
    queue = client.priority_queue("tasks")
    for priority, value in ((7, "late"), (1, "first"), (1, "second")):
        await queue.put(value, priority)
    assert [await queue.get() for _ in range(3)] == [b"first", b"second", b"late"]


async def test_changes_of_a_view_begin_where_its_block_was_entered(client):
    for key in "abc":
        await client.put(f"config/{key}", "1")
    async with client.view("config/") as view:
        await client.put("config/a", "2")
        deleted = await client.delete("config/b")
        await until(lambda: view.revision >= deleted.revision)
        for _ in range(2):  # every iterator starts from the same revision
            changes = view.changes()
            assert {(change.key, change.value) for change in await anext(changes)} == {
                ("config/a", b"2"),
                ("config/b", None),
            }
        await client.put("config/c", "3")
        assert [change.key for change in await anext(changes)] == ["config/c"]
    assert [len(batch) async for batch in view.changes()] == [3], "iteration ends once the view is closed"


@pytest.mark.slow
async def test_a_group_lists_its_members(client):
    group = client.group("workers")
    async with group.join("w1", "idle"):
        async with group.join("w2"):
            assert await group.members() == {"w1": b"idle", "w2": b""}
        assert await group.members() == {"w1": b"idle"}
        for lease in await client.leases():
            await client.lease_revoke(lease)
        await until_queued(client, "workers/", 1)  # the member rejoins automatically
    assert await group.members() == {}


UNRELATED_KEYS = ("x/last", "x/5", "x/read/page", "x/write/1", "x/waiters/1", "x/00001/last")


@pytest.fixture
async def unrelated_keys(client):
    """Writes unrelated keys under the prefix that the recipes use, and asserts afterward that they are unchanged. One
    of the keys has a lease, like the key of a lock."""
    async with client.lease(60) as lease:
        for key in UNRELATED_KEYS:
            await client.put(key, "kept")
        await client.put("x/y/beef", "kept", lease=lease.id)
        yield
        assert (await client.values("x/")) == dict.fromkeys((*UNRELATED_KEYS, "x/y/beef"), b"kept")


@pytest.mark.parametrize("kind", ["lock", "read_lock", "write_lock", "leadership"])
async def test_unrelated_keys_do_not_hold_a_lock(client, unrelated_keys, kind):
    assert await client.leader("x") is None
    acquire = getattr(client, kind)
    async with acquire("x", timeout_s=0):
        with pytest.raises(TimeoutError):
            await (client.write_lock if kind == "read_lock" else acquire)("x").acquire(0.05)
        assert (await client.leader("x") is None) == (kind in ("read_lock", "write_lock"))


async def test_unrelated_keys_do_not_occupy_a_semaphore(client, unrelated_keys):
    async with client.semaphore("x", 2, timeout_s=0), client.semaphore("x", 2, timeout_s=0):
        with pytest.raises(TimeoutError):
            await client.semaphore("x", 2).acquire(0)


@pytest.mark.parametrize("kind", ["queue", "priority_queue"])
async def test_unrelated_keys_are_not_queue_items(client, unrelated_keys, kind):
    queue = getattr(client, kind)("x")
    with pytest.raises(TimeoutError):
        await queue.get(0)
    await queue.put("1")
    assert await queue.size() == 1
    assert await queue.get() == b"1"
    assert await queue.size() == 0


async def test_unrelated_keys_are_not_group_members_or_barrier_participants(client, unrelated_keys):
    async with client.double_barrier("x", 1):
        pass
    with pytest.raises(ClientError, match="is not a member"):
        async with client.group("x").join("last", "mine"):
            pass
    async with client.group("z").view() as view:
        await client.put("z/setting", "1")
        async with client.group("z").join("w"):
            assert await client.group("z").members() == {"w": b""}
            await until(lambda: view)
            assert dict(view) == {"z/w": b""}


class LateWrite:
    """Delays one write of a client. That write raises OutcomeUnknown, and reaches the server only when arrive() is
    called. `position` selects the write, counting from 1."""

    def __init__(self, client, position=1):
        caller = client.caller
        self._write, self._writes_left, self._delayed = caller.write, position, ()
        caller.write = self._intercept

    async def _intercept(self, method, request, **settings):
        if method in (PUT, TXN):
            self._writes_left -= 1
            if not self._writes_left:
                self._delayed = method, request
                raise OutcomeUnknown("no answer")
        return await self._write(method, request, **settings)

    async def arrive(self):
        with contextlib.suppress(ClientError):
            await self._write(*self._delayed)


async def test_a_delayed_proclamation_does_not_replace_a_newer_one(client):
    async with client.leadership("chief", "1") as leadership:
        late_write = LateWrite(client)
        await leadership.proclaim("2")
        await leadership.proclaim("3")
        await late_write.arrive()
        assert (await client.leader("chief")).value == b"3"


@pytest.mark.parametrize("delayed_call", ["join", "show"])
async def test_a_delayed_member_value_does_not_replace_a_newer_one(client, delayed_call):
    group = client.group("workers")
    late_write = LateWrite(client, 1 if delayed_call == "join" else 2)
    async with group.join("w", "1") as member:
        await member.show("2")
        await member.show("3")
        await late_write.arrive()
        assert await group.members() == {"w": b"3"}


async def test_a_delayed_write_does_not_leave_a_double_barrier_open(client):
    late_write = LateWrite(client, 2)
    async with client.double_barrier("both", 1):
        pass
    await late_write.arrive()
    assert await client.values("both/") == {}
