"""A release ends exactly one acquisition, and a shared lock behaves like the locks of the standard library."""

import asyncio
import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import LeaseLost, sync
from tests.support.depth import scaled
from tools.launcher.waiting import until

CALLERS = 3


@pytest.fixture
def blocking(cluster):
    with sync.Client(cluster.endpoints) as client:
        client.delete("", prefix=True)
        yield client


async def play(seed, acquire, release, settle, actions, waiters_max):
    """Plays a seeded sequence, and returns its outcomes. `settle(n)` waits until n callers hold or await the lock."""
    entropy, outcomes, waiters, is_held = random.Random(seed), [], {}, False
    for step in range(40):
        caller = entropy.choice([caller for caller in range(CALLERS) if caller not in waiters])
        action = entropy.choice(actions) if step < 40 - CALLERS else "release"
        if action == "try" or (action == "wait" and not is_held):
            outcomes.append(await acquire(caller, 0.002))
            is_held |= outcomes[-1]
        elif action == "wait" and len(waiters) < waiters_max:
            waiters[caller] = asyncio.ensure_future(acquire(caller, 20))
        elif action == "cancel" and waiters:
            waiter = waiters.pop(entropy.choice(list(waiters)))
            outcomes.append(waiter.cancel())
            await asyncio.wait([waiter])
        elif action == "release" and is_held:
            await release(caller)
            if is_held := bool(waiters):
                await asyncio.wait(waiters.values(), return_when=asyncio.FIRST_COMPLETED)
                outcomes += [(n, waiters.pop(n).result()) for n in list(waiters) if waiters[n].done()]
        await settle(is_held + len(waiters))
    return outcomes


def queue_of(client):
    async def settle(length):
        async def has_length():
            return len(await client.values("job/")) == length

        await until(has_length)

    return settle


async def no_queue(length):
    await asyncio.sleep(0)


@pytest.mark.parametrize("seed", range(scaled(3)))
async def test_lock_agrees_with_asyncio_lock(client, seed):
    ours, standard = client.lock("job"), asyncio.Lock()

    async def acquire_ours(caller, timeout_s):
        with contextlib.suppress(TimeoutError):
            return await ours.acquire(timeout_s) > 0
        return False

    async def acquire_standard(caller, timeout_s):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await standard.acquire()
        return False

    async def release_standard(caller):
        standard.release()

    def release_ours(caller):
        return ours.release() if caller else asyncio.create_task(ours.release())

    rules = ["try", "wait", "wait", "cancel", "release"], 2
    expected = await play(seed, acquire_standard, release_standard, no_queue, *rules)
    assert await play(seed, acquire_ours, release_ours, queue_of(client), *rules) == expected


@pytest.mark.parametrize("seed", range(scaled(3)))
async def test_lock_agrees_with_threading_lock(client, blocking, seed):
    ours, standard = blocking.lock("job"), threading.Lock()

    def acquire_ours(timeout_s):
        with contextlib.suppress(TimeoutError):
            return ours.acquire(timeout_s) > 0
        return False

    def threaded(function):
        return lambda caller, *arguments: asyncio.wrap_future(threads[caller].submit(function, *arguments))

    rules = ["try", "wait", "release"], 1  # threading.Lock wakes several waiters in an undefined order.
    with contextlib.ExitStack() as stack:
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(CALLERS)]
        acquire = threaded(lambda timeout_s: standard.acquire(timeout=timeout_s))
        expected = await play(seed, acquire, threaded(standard.release), no_queue, *rules)
        assert (
            await play(seed, threaded(acquire_ours), threaded(ours.release), queue_of(client), *rules)
            == expected
        )


async def test_block_learns_of_a_release_by_another_task_and_spares_the_next_holder(client):
    lock = client.lock("job")
    with pytest.raises(LeaseLost):
        async with lock:
            await asyncio.create_task(lock.release())
            token = await asyncio.create_task(lock.acquire())
            assert (lock.is_held, lock.is_lost) == (False, True)
            assert not (await client.txn([lock.held])).succeeded
    assert (await client.leader("job")).token == token


async def test_block_can_release_and_acquire_again(client):
    async with client.lock("job") as lock:
        await lock.release()
        await lock.acquire()
        with pytest.raises(RuntimeError, match="not reentrant"):
            await lock.acquire(0)
    assert await client.values("job/") == {}


def test_block_that_moves_between_threads_ends_its_own_acquisition(blocking):
    slots = blocking.semaphore("job", 2, timeout_s=0)

    def dependency():
        with slots:
            yield

    first, second = dependency(), dependency()
    next(first)
    keys_of_first = blocking.values("job/")
    next(second)
    with pytest.raises(TimeoutError):
        next(dependency())
    with ThreadPoolExecutor(1) as pool:
        pool.submit(list, second).result()
    assert blocking.values("job/") == keys_of_first
    first.close()


async def test_acquire_with_none_overrides_the_timeout_of_the_lock(client):
    async with client.lock("job"):
        waiter = asyncio.create_task(client.lock("job", timeout_s=0).acquire(None))
        await asyncio.wait([waiter], timeout=0.2)
    assert await waiter


async def test_release_after_a_failed_acquisition_spares_the_holder(client, blocking):
    for_tasks, for_threads = client.lock("tasks"), blocking.lock("threads")
    await asyncio.create_task(for_tasks.acquire())
    await asyncio.to_thread(for_threads.acquire)
    with pytest.raises(TimeoutError):
        await for_tasks.acquire(0)
    await for_tasks.release()
    with pytest.raises(TimeoutError):
        for_threads.acquire(0)
    for_threads.release()
    assert await client.leader("tasks") and await client.leader("threads")
