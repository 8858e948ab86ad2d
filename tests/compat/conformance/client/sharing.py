"""Shares one object among four workers: python sharing.py threads|tasks|fork|gevent ENDPOINT

Each scenario is written once, as a coroutine. With the synchronous client, the coroutine never suspends. Workers
communicate only through the store, because forked ones share no memory. The program prints one line per scenario.
"""

import sys

if __name__ == "__main__" and sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import contextlib
import inspect
import os
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from kvstore import client as aio
from kvstore.client import sync
from kvstore.client.recipes import _receipts
from kvstore.discovery import Instances, announce

WORKERS = 4
TIMEOUT_S = 20
SCENARIOS = {}


async def resolve(result):
    """Returns the result of a call to either client, and awaits it if the client is the asyncio one."""
    return await result if inspect.isawaitable(result) else result


def run_synchronously(coroutine):
    """Runs a coroutine that never suspends."""
    with contextlib.suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("the coroutine suspended")


class Workers:
    """Runs work concurrently in one of the four modes, and hides the differences between the two clients."""

    def __init__(self, mode):
        self.mode = mode
        self.is_async = mode == "tasks"

    async def run(self, work):
        """Calls work(number) in all workers concurrently."""
        if self.is_async:
            await asyncio.gather(*map(work, range(WORKERS)))
        elif self.mode == "fork":
            pids = [self._fork(work, number) for number in range(WORKERS)]
            assert [os.waitpid(pid, 0)[1] for pid in pids] == [0] * WORKERS  # noqa: ASYNC222
        else:  # gevent turns these threads into greenlets
            with ThreadPoolExecutor(WORKERS) as pool:
                list(pool.map(lambda number: run_synchronously(work(number)), range(WORKERS)))

    def _fork(self, work, number):
        if pid := os.fork():
            return pid
        try:
            run_synchronously(work(number))
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    @contextlib.asynccontextmanager
    async def block(self, manager):
        """Enters a context manager of either client."""
        async with contextlib.AsyncExitStack() as stack:
            yield await stack.enter_async_context(manager) if self.is_async else stack.enter_context(manager)

    async def next(self, iterator):
        return await anext(iterator) if self.is_async else next(iterator)

    def function(self, work):
        """Returns the coroutine function in the form that the client expects."""
        return work if self.is_async else lambda *arguments: run_synchronously(work(*arguments))

    async def until(self, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not await resolve(condition()):
            assert time.monotonic() < deadline, "timed out"
            await asyncio.sleep(0.005) if self.is_async else time.sleep(0.005)  # noqa: ASYNC251

    async def exit_in_children(self, manager):
        """Makes forked processes exit an inherited `with` block, as sys.exit() would."""

        async def work(number):
            manager.__exit__(None, None, None)

        if self.mode == "fork":
            await self.run(work)


def scenario(*kinds):
    """Registers the decorated function as the scenario for these kinds of object."""

    def register(function):
        SCENARIOS.update(dict.fromkeys(kinds, function))
        return function

    return register


async def assert_exclusive(client):
    """Asserts that no other worker is in this function, and counts the call."""
    assert await resolve(client.create("inside"))
    await resolve(client.counter("calls").add())
    await resolve(client.delete("inside"))


@scenario("lock", "write_lock", "leadership")
async def take_turns(workers, client, kind):
    lock = getattr(client, kind)("name")

    async def work(number):
        for _ in range(3):
            async with workers.block(lock):
                assert lock.is_held
                assert (await resolve(client.txn([lock.held]))).succeeded
                await assert_exclusive(client)
            assert not lock.is_held or workers.mode != "fork"

    async def fail_to_acquire(number):
        with contextlib.suppress(TimeoutError):
            await lock.acquire(0) if workers.is_async else lock.acquire(0)
        assert (lock.is_held, lock.token) == (workers.mode != "fork", token)
        with contextlib.suppress(RuntimeError):  # A forked worker is inside its parent's block.
            await lock.release() if workers.is_async else lock.release()

    await workers.run(work)
    assert await resolve(client.value("calls")) == b"12"
    async with workers.block(lock):
        token = lock.token
        await workers.run(fail_to_acquire)
        await workers.exit_in_children(lock)
        assert lock.is_held
        assert (await resolve(client.txn([lock.held]))).succeeded


@scenario("semaphore")
async def at_most_two(workers, client, kind):
    semaphore = client.semaphore("name", 2)

    async def work(number):
        async with workers.block(semaphore):
            assert await resolve(client.counter("inside").add()) <= 2
            await resolve(client.counter("inside").add(-1))

    await workers.run(work)


@scenario("read_lock", "double_barrier")
async def all_inside_together(workers, client, kind):
    shared_object = (
        client.read_lock("name") if kind == "read_lock" else client.double_barrier("name", WORKERS)
    )

    async def have_all_arrived():
        return len(await resolve(client.values("inside/"))) == WORKERS

    async def work(number):
        async with workers.block(shared_object):
            await resolve(client.put(f"inside/{number}"))
            await workers.until(have_all_arrived)

    await workers.run(work)


@scenario("barrier")
async def wait_until_opened(workers, client, kind):
    barrier = client.barrier("name")
    await resolve(barrier.close())

    async def work(number):
        if number == WORKERS - 1:
            await resolve(client.put("opened", "yes"))
            await resolve(barrier.open())
        await resolve(barrier.wait())
        assert await resolve(client.value("opened")) == b"yes"

    await workers.run(work)


@scenario("counter")
async def count_every_addition(workers, client, kind):
    counter = client.counter("name")

    async def work(number):
        for _ in range(5):
            await resolve(counter.add())

    await workers.run(work)
    assert await resolve(counter.value()) == 5 * WORKERS


@scenario("queue", "priority_queue")
async def deliver_each_value_once(workers, client, kind):
    queue = getattr(client, kind)("name")

    async def work(number):
        for index in range(3):
            await resolve(queue.put(f"{number}-{index}"))
            assert await resolve(client.create(b"received/" + await resolve(queue.get(TIMEOUT_S))))

    await workers.run(work)
    assert len(await resolve(client.values("received/"))) == 3 * WORKERS


@scenario("exclusive", "run_as_leader")
async def run_one_at_a_time(workers, client, kind):
    async def job(*leadership):
        await assert_exclusive(client)

    exclusive_job = client.exclusive("name", timeout_s=None)(workers.function(job))

    async def work(number):
        await resolve(
            exclusive_job() if kind == "exclusive" else client.run_as_leader("name", workers.function(job))
        )

    await workers.run(work)
    assert await resolve(client.counter("calls").value()) == WORKERS


@scenario("lease", "group", "announce")
async def stay_open_until_the_last_block_exits(workers, client, kind):
    shared_object = {
        "lease": lambda: client.lease(10),
        "group": lambda: client.group("name").join("member"),
        "announce": lambda: announce("web", port=9, endpoints=client),
    }[kind]()

    async def leased_keys():
        return [kv for kv in (await resolve(client.get("", prefix=True))).kvs if kv.lease]

    async def work(number):
        async with workers.block(shared_object):
            assert await leased_keys()

    async with workers.block(shared_object):
        if kind == "lease":
            await resolve(client.put("key", lease=shared_object))
        keys_before = await leased_keys()
        if workers.mode != "fork" or kind == "lease":  # A child's own block would compete for the same name.
            await workers.run(work)
        await workers.exit_in_children(shared_object)
        assert await leased_keys() == keys_before != []


@scenario("view", "decoded", "Instances")
async def follow_the_store(workers, client, kind):
    shared_object = Instances("web", endpoints=client) if kind == "Instances" else client.view("config/")
    decoded = shared_object.decoded(lambda snapshot: set(snapshot)) if kind == "decoded" else None

    async def work(number):
        if kind == "Instances":
            async with workers.block(announce("web", address=f"127.0.0.1:{number + 1}", endpoints=client)):
                await workers.until(
                    lambda: f"127.0.0.1:{number + 1}" in [instance.address for instance in shared_object]
                )
        else:
            await resolve(client.put(f"config/{number}"))
            await workers.until(lambda: f"config/{number}" in (decoded.get() if decoded else shared_object))

    async with workers.block(shared_object):
        await workers.run(work)
        await workers.exit_in_children(shared_object)
        await work(WORKERS)


@scenario("watch", "changes", "observe_leader")
async def deliver_to_any_reader(workers, client, kind):
    async with (
        workers.block(client.view("")) as view,
        workers.block(client.leadership("name", "first")) as leader,
    ):
        if kind == "watch":
            items = client.watch(leader.key, start_revision=leader.token)
        else:
            items = view.changes() if kind == "changes" else client.observe_leader("name")
        await workers.next(items)
        key, lease_id = leader.key, (await resolve(client.get(leader.key))).kvs[0].lease

        async def work(number):
            async with workers.block(client.lock("turn")):
                await resolve(client.put(key, f"worker-{number}", lease=lease_id))
                while f"worker-{number}" not in repr(await workers.next(items)):
                    pass

        await workers.run(work)
        await work(WORKERS)


async def main(workers, endpoint):
    async with workers.block((aio.Client if workers.is_async else sync.Client)(endpoint)) as client:
        for kind, function in SCENARIOS.items():
            await resolve(client.delete("", prefix=True))
            leases_before = set(await resolve(client.leases()))
            await function(workers, client, kind)

            async def has_no_leases(leases_before=leases_before):
                """The lease of a queue's receipts lasts until the client is closed."""
                added = set(await resolve(client.leases())) - leases_before
                ttls = {(await resolve(client.lease_time_to_live(each))).granted_ttl_s for each in added}
                return ttls <= {_receipts.TTL_S}

            await workers.until(has_no_leases)
            print(kind, flush=True)


if __name__ == "__main__":
    workers_of_mode = Workers(sys.argv[1])
    (asyncio.run if workers_of_mode.is_async else run_synchronously)(main(workers_of_mode, sys.argv[2]))
