"""On a shared lock object, `with` blocks are exact, the ambiguous form says so, and an outage reaches every waiter."""

import asyncio
import contextlib
import gc
import random
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import Client, ClientError, LeaseLost, sync
from kvstore.client.lease import LeaseSession
from tests.support.depth import scaled
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports

KINDS = {"lock": (), "semaphore": (3,), "read_lock": ()}


def plans(seed):
    """Returns the steps of five callers: whether the caller loses the lock, and how long it pauses."""
    entropy = random.Random(seed)
    return [[(entropy.random() < 0.3, entropy.uniform(0, 0.01)) for _ in range(4)] for _ in range(5)]


def expecting_loss(is_lost):
    return pytest.raises(LeaseLost) if is_lost else contextlib.nullcontext()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(2)))
@pytest.mark.parametrize("kind", KINDS)
async def test_exactly_the_tasks_that_have_lost_nothing_pass_the_fence(client, kind, seed):
    shared, tokens = getattr(client, kind)("job", *KINDS[kind]), []

    async def call(plan):
        for is_lost, pause_s in plan:
            with expecting_loss(is_lost):
                async with shared:
                    tokens.append(shared.token)
                    early_fence = shared.held
                    await (client.delete(shared.key) if is_lost else shared.sleep(pause_s))
                    for fence in (early_fence, shared.held):
                        assert (await client.txn([fence])).succeeded != is_lost

    await asyncio.gather(*map(call, plans(seed)))
    assert len(set(tokens)) == 20


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_exactly_the_threads_that_have_lost_nothing_pass_the_fence(client, cluster, kind):
    def call(plan):
        for is_lost, pause_s in plan:
            with expecting_loss(is_lost), shared:
                if is_lost:
                    blocking.delete(shared.key)
                    shared.wait_lost()
                    time.sleep(pause_s)
                else:
                    shared.sleep(5 * pause_s)
                assert blocking.txn([shared.held]).succeeded == shared.is_held == (not is_lost)
                assert shared.is_lost == is_lost

    with sync.Client(cluster.endpoints) as blocking, ThreadPoolExecutor(5) as pool:
        shared = getattr(blocking, kind)("job", *KINDS[kind])
        list(pool.map(call, plans(1)))


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_a_release_does_not_erase_the_loss_of_another_reader(client, is_noticed):
    shared = client.read_lock("job")
    await shared.acquire()
    await client.delete(shared.key)
    if is_noticed:
        await shared.wait_lost()
    await shared.acquire()
    await shared.release()
    assert not (await client.txn([shared.held])).succeeded
    await shared.release()
    await shared.acquire()
    assert (await client.txn([shared.held])).succeeded


async def test_a_release_does_not_erase_the_loss_of_the_newer_holder(client):
    shared = client.semaphore("job", 2)
    await shared.acquire()
    token = await shared.acquire()
    (key,) = (kv.key for kv in (await client.get("job/", prefix=True)).kvs if kv.create_revision == token)
    await client.delete(key)
    await shared.wait_lost()
    await shared.release()
    assert not (await client.txn([shared.held])).succeeded


@pytest.mark.parametrize("keeps_error", [False, True])
async def test_failed_attempts_do_not_accumulate_the_variables_of_their_callers(client, keeps_error):
    lock, uploads = client.lock("job"), weakref.WeakSet()

    class Upload:
        error = None

    async def handle(upload):
        uploads.add(upload)
        try:
            await lock.acquire(0)
        except TimeoutError as error:
            upload.error = error if keeps_error else None

    await lock.acquire()
    for _ in range(20):
        await handle(Upload())
    gc.collect()
    assert len(uploads) <= 2


def test_variables_of_a_failed_caller_are_not_finalized_on_the_background_loop(client, cluster):
    threads = []

    def handle():
        upload = set()
        weakref.finalize(upload, lambda: threads.append(threading.current_thread()))
        with contextlib.suppress(TimeoutError):
            lock.acquire(0)
        blocking.get("job")  # The background loop has finished with the failure by now.

    with sync.Client(cluster.endpoints) as blocking, blocking.lock("job"):
        lock = blocking.lock("job")
        for _ in range(4):
            handle()
            gc.collect()
        assert set(threads) == {threading.current_thread()}


async def test_a_failure_is_remembered_while_its_function_runs_or_is_suspended(client):
    lock = client.lock("job")

    async def fail():
        with pytest.raises(TimeoutError):
            await lock.acquire(0)

    await lock.acquire()
    with pytest.raises(TimeoutError):
        await lock.acquire(0)
    await fail()
    await asyncio.create_task(fail())
    await lock.release()
    assert lock.is_held


async def test_only_the_ambiguous_form_logs_a_warning_and_only_once(client, caplog):
    shared = client.semaphore("job", 2)
    await shared.acquire()
    await shared.release()
    async with shared:
        await shared.release(await shared.acquire())
        await shared.release()
    assert caplog.messages == []
    for call in (shared.acquire, shared.acquire, shared.release, shared.release):
        await call()
    (warning,) = caplog.messages
    assert warning.startswith(f"{__file__}:") and "`with` block, or one object per caller" in warning


@pytest.mark.parametrize("is_own_retry", [False, True])
async def test_a_release_after_a_failure_ends_only_the_callers_own_retry(client, is_own_retry):
    shared, has_failed = client.lock("job"), asyncio.Event()

    async def other_caller():
        await has_failed.wait()
        if not is_own_retry:
            await shared.acquire()

    other = asyncio.create_task(other_caller())
    async with client.lock("job"):
        with pytest.raises(TimeoutError):
            await shared.acquire(0)
    has_failed.set()
    await other
    if is_own_retry:
        await asyncio.wait_for(shared.acquire(), 20)
    await shared.release()
    assert (await client.leader("job") is None) == is_own_retry


@pytest.mark.parametrize("wait_s", [None, 0, 0.05])
async def test_one_attempt_reports_an_outage_to_all_waiters(monkeypatch, wait_s):
    attempts, open_lease = [], LeaseSession._open
    monkeypatch.setattr(LeaseSession, "_open", lambda lease: attempts.append(lease) or open_lease(lease))
    async with Client(f"127.0.0.1:{free_ports(1)[0]}", timeout_s=0.3) as unreachable:
        shared = unreachable.lock("job")
        for count in (1, 2):  # A later caller tries again.
            errors = await asyncio.gather(*(shared.acquire(wait_s) for _ in range(6)), return_exceptions=True)
            assert all(isinstance(error, ClientError) for error in errors) and len(attempts) == count


async def test_waiters_behind_another_client_time_out_separately(client):
    shared = client.lock("job")
    async with client.lock("job"):
        *hasty, patient = [asyncio.create_task(shared.acquire(wait_s)) for wait_s in (0.05, 0, None)]
        errors = await asyncio.gather(*hasty, return_exceptions=True)
        assert [type(error) for error in errors] == [TimeoutError] * 2
    assert await patient


async def test_a_block_can_release_early_after_a_failed_attempt(client):
    lock = client.lock("job")
    async with client.lock("job"):
        with pytest.raises(TimeoutError):
            await lock.acquire(0)
    async with lock:
        await lock.release()
        assert await client.leader("job") is None


async def test_an_exit_stack_does_not_end_the_acquisition_of_a_block(client):
    async with client.semaphore("job", 2) as shared:
        fence = shared.held
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(shared)
        assert (await client.txn([fence])).succeeded


@pytest.mark.slow
async def test_a_queued_waiter_reports_an_outage_instead_of_a_holder():
    with running_cluster() as cluster:
        async with Client(cluster.endpoints, timeout_s=2) as own, own.lease(60) as lease:
            await own.put(f"job/{lease.id:x}", "", lease=lease)
            asyncio.get_running_loop().call_later(0.3, cluster.members[0].kill)
            with pytest.raises(ClientError):
                await own.lock("job").acquire(1.5)
