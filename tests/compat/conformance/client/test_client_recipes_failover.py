"""Runs every recipe (lock, queue, counter and so on) while Raft leaders are killed. No update may be lost or repeated,
and mutual exclusion must hold.

TEST_SERVERS=/path/to/etcd runs it against another server.
"""

import asyncio
import contextlib
from itertools import combinations, count

import pytest

from kvstore.client import Client, ClientError, Op, OutcomeUnknown
from kvstore.client.rpc.repeat import until_known
from tests.support.relay import ROUTES, endpoints_through

CLUSTER = {"size": 3}

KILLS = 2
PAUSE_S = 0.02  # pause between requests, because this tests failover and not throughput


@pytest.fixture(params=[ROUTES[0], pytest.param(ROUTES[1], marks=pytest.mark.deep)])
def endpoints(request, cluster, client, tmp_path):
    """Yields the endpoints of a store that the fixture `client` has emptied."""
    with endpoints_through(request.param, cluster.endpoints, tmp_path) as endpoints:
        yield endpoints


@pytest.mark.slow
async def test_recipes_survive_leader_changes(cluster, endpoints):
    recipes = (locks, read_write_locks, semaphores, elections, barriers, queues, counters, groups, views)
    clients = [Client(endpoints, timeout_s=20) for _ in recipes]
    done = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(kill_leaders(cluster, done))
        for recipe, client in zip(recipes, clients, strict=True):
            tasks.create_task(recipe(client, done), name=recipe.__name__)
    for client in clients:
        await client.close()


async def kill_leaders(cluster, done):
    """Kills the leader KILLS times, and restarts each killed member before the next kill."""
    async with Client(cluster.endpoints, timeout_s=20) as client:
        for _ in range(KILLS):
            await client.get("alive")  # waits for a leader
            statuses = [await client.status(endpoint) for endpoint in cluster.endpoints]
            leader_index = next(n for n, status in enumerate(statuses) if status.leader == status.member_id)
            victim = cluster.members[leader_index]
            await asyncio.to_thread(victim.kill)
            await client.get("alive")
            await asyncio.to_thread(victim.revive)
            await asyncio.to_thread(victim.wait_ready)
    done.set()


async def repeat_until(step, is_over):
    """Repeats a step until is_over(). Client errors are expected, and a failed request may still have taken effect."""
    while not is_over():
        with contextlib.suppress(ClientError):
            await step()
        await asyncio.sleep(PAUSE_S)


class Holders:
    """Tracks the locks that are between acquire() and release(), and asserts that at most `limit` of them are valid. A
    transaction that compares their fencing tokens shows which of them are really held."""

    def __init__(self, client, limit):
        self.client = client
        self.limit = limit
        self.inside = []
        self.tokens = []

    async def hold(self, lock, *writes):
        """Acquires the lock, checks the limit, and applies the writes in a transaction that the lock guards."""
        async with lock:
            self.inside.append(lock)
            try:
                await self.check()
                if (await self.client.txn([lock.held], writes)).succeeded:
                    self.tokens.append(lock.token)
            finally:
                self.inside.remove(lock)

    async def check(self):
        for subset in combinations(self.inside, self.limit + 1):
            result = await self.client.txn([lock.held for lock in subset], [Op.get("any")])
            assert not result.succeeded, f"{len(subset)} clients hold the lock concurrently"


async def locks(client, done):
    """Each holder increments a counter, and records the increment in a separate key."""
    numbers, tokens, acknowledged_entries = count(), [], set()

    async def add():
        entry = f"entries/{next(numbers)}"
        async with client.lock("sum", ttl_s=5) as lock:
            before = int(await client.value("count", b"0") or 0)
            put = [Op.put("count", str(before + 1)), Op.put(entry)]
            if (await client.txn([lock.held], put)).succeeded:
                acknowledged_entries.add(entry)
                tokens.append(lock.token)

    await asyncio.gather(
        *(repeat_until(add, lambda: done.is_set() and acknowledged_entries) for _ in range(3))
    )
    entries = await client.values("entries/")
    assert acknowledged_entries <= entries.keys(), "an acknowledged write is lost"
    assert int(await client.value("count") or 0) == len(entries), "two clients held the lock concurrently"
    assert tokens == sorted(tokens), "a later holder had a lower token"


async def read_write_locks(client, done):
    """A reader that holds the lock reads the same value twice."""
    numbers, writers, checked_reads = count(), Holders(client, 1), []

    async def write():
        await writers.hold(client.write_lock("pages", ttl_s=5), Op.put("page", str(next(numbers))))

    async def read():
        async with client.read_lock("pages", ttl_s=5) as lock:
            first = await client.value("page")
            await asyncio.sleep(0)
            second = await client.txn([lock.held], [Op.get("page")])
            if second.succeeded:
                kvs = second.responses[0].kvs
                assert first == (kvs[0].value if kvs else None), "the value changed under a read lock"
                checked_reads.append(first)

    def is_over():
        return done.is_set() and writers.tokens and checked_reads

    await asyncio.gather(*(repeat_until(step, is_over) for step in (write, write, read, read)))


async def semaphores(client, done):
    holders = Holders(client, 2)

    async def hold_semaphore():
        await holders.hold(client.semaphore("seats", 2, ttl_s=5), Op.put("seated"))

    await asyncio.gather(
        *(repeat_until(hold_semaphore, lambda: done.is_set() and holders.tokens) for _ in range(4))
    )


async def elections(client, done):
    """An observer sees the election's leaders in the order in which they were elected."""
    leaders, observed_tokens = Holders(client, 1), []

    async def lead():
        await leaders.hold(client.leadership("boss", "a", ttl_s=5), Op.put("order"))

    async def observe():
        async for leader in client.observe_leader("boss"):
            observed_tokens.append(leader.token)

    observer = asyncio.create_task(observe())
    await asyncio.gather(*(repeat_until(lead, lambda: done.is_set() and observed_tokens) for _ in range(2)))
    assert not observer.done(), "the observer stopped"
    observer.cancel()
    assert observed_tokens == sorted(observed_tokens), "terms were seen out of order"


async def barriers(client, done):
    """Two processes advance through the rounds in lockstep."""
    rounds = {"a": 0, "b": 0}

    async def run_rounds(name):
        for _ in range(1 << 20):
            async with client.double_barrier("rounds", 2, ttl_s=20):
                rounds[name] += 1
                is_last = done.is_set()
                await until_known(lambda last=is_last: client.put(f"last/{name}", "yes" if last else "no"))
            assert len(set(rounds.values())) == 1, "one process began a round without the other"
            async with client.double_barrier("agreed", 2, ttl_s=20):
                if b"yes" in (await client.values("last/")).values():
                    return

    gate = client.barrier("gate")
    await until_known(gate.close)
    wait_task = asyncio.create_task(gate.wait())
    await asyncio.gather(run_rounds("a"), run_rounds("b"))
    assert not wait_task.done(), "a closed barrier let a client through"
    await until_known(gate.open)
    await wait_task


async def queues(client, done):
    """Every value is delivered once."""
    received, put_count = [], 0
    all_put = asyncio.Event()

    async def read():
        # The reader is not canceled, because a canceled get() would return its value to the queue.
        while True:
            is_last_round = all_put.is_set()
            try:
                received.append(int(await client.queue("jobs").get(timeout_s=0.5)))
            except TimeoutError:
                if is_last_round:
                    return

    readers = [asyncio.create_task(read()) for _ in range(2)]
    while not done.is_set():
        await client.queue("jobs").put(str(put_count))
        put_count += 1
        await asyncio.sleep(PAUSE_S)
    all_put.set()
    await asyncio.gather(*readers)
    assert sorted(received) == list(range(put_count))


async def counters(client, done):
    acknowledged, unknown = 0, 0

    async def add():
        nonlocal acknowledged, unknown
        try:
            await client.counter("hits").add()
            acknowledged += 1
        except OutcomeUnknown:
            unknown += 1

    await asyncio.gather(*(repeat_until(add, lambda: done.is_set() and acknowledged) for _ in range(2)))
    assert acknowledged <= await client.counter("hits").value() <= acknowledged + unknown


async def groups(client, done):
    group = client.group("workers")
    async with group.join("one", "1", ttl_s=20), group.join("two", "2", ttl_s=20):
        while not done.is_set():
            assert await group.members() == {"one": b"1", "two": b"2"}
            await asyncio.sleep(PAUSE_S)


async def views(client, done):
    """A view applies each transaction atomically, and finally contains every write."""
    await until_known(lambda: client.txn(success=[Op.put("pair/a", "0"), Op.put("pair/b", "0")]))
    async with client.view("pair/") as view:

        async def follow():
            revision = 0
            async for _ in view.changes():
                assert view["pair/a"] == view["pair/b"], "the view shows part of a transaction"
                assert view.revision >= revision, "the revision of the view decreased"
                revision = view.revision

        follow_task = asyncio.create_task(follow())
        numbers = map(str, count())

        async def write():
            number = next(numbers)
            await client.txn(success=[Op.put("pair/a", number), Op.put("pair/b", number)])

        await repeat_until(write, done.is_set)
        final_state = await client.get("pair/", prefix=True)
        while view.revision < max(kv.mod_revision for kv in final_state.kvs):  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_S)
        assert dict(view) == {kv.key.decode(): kv.value for kv in final_state.kvs}
    await follow_task
