"""A queue's writes take effect once, and a claimed value stays in the store until it is acknowledged."""

import asyncio
import contextlib
import os
import pickle
import random
import subprocess
import sys

import pytest

from kvstore.client import (
    Client,
    ClientError,
    Compare,
    LeaseLost,
    NoSpace,
    Op,
    OutcomeUnknown,
    PermissionDenied,
    sync,
)
from kvstore.client.recipes import _receipts
from kvstore.client.rpc.methods import TXN
from tests.support.depth import scaled
from tests.support.tcp_server import tcp_server
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until

KINDS = pytest.mark.parametrize("kind", ["queue", "priority_queue"])


async def unfinished(client):
    """Returns the waiting and the claimed values of the queue `jobs`."""
    result = await client.get("", prefix=True)
    return sorted(kv.value for kv in result.kvs if kv.key.startswith((b"jobs/", b"__jobs/claimed/")))


async def end_claims(client):
    """Ends the leases under which values are claimed, as a crash or the end of a delay does. Returns their TTLs."""
    claims = await client.values("__jobs/claimed/")
    leases = {int(key.split("/")[2], 16) for key in claims}
    ttls = [(await client.lease_time_to_live(lease)).granted_ttl_s for lease in leases]
    for lease in leases:
        await client.lease_revoke(lease)
    return ttls


@KINDS
async def test_a_value_that_keeps_failing_is_delayed_and_then_set_aside(client, kind, caplog):
    queue = getattr(client, kind)("jobs")
    await queue.put("poison")
    for attempt, delays in (1, [2]), (2, [4]), (3, []):
        with pytest.raises(ZeroDivisionError):
            async with queue.claim(20, max_attempts=3) as job:
                assert (job.value, job.attempt, await queue.size()) == (b"poison", attempt, 0)
                raise ZeroDivisionError
        assert await end_claims(client) == delays
    assert await unfinished(client) == [] and "used up its 3 attempts" in caplog.text
    async with queue.failed().claim(0) as job:
        assert (job.value, job.attempt) == (b"poison", 1)


async def test_a_lost_claim_cannot_commit_and_counts_as_an_attempt(client):
    queue = client.queue("jobs")
    await queue.put("value")
    async with queue.claim(0) as stale:
        await end_claims(client)
        await until(lambda: stale.is_lost)
        await until(queue.size)
        assert not await stale.commit([], [Op.put("result", "stale")])
    with pytest.raises(LeaseLost, match="commit"):
        async with queue.claim(0) as job:
            assert job.attempt == 2
            await end_claims(client)
            await until(queue.size)
    with pytest.raises(TimeoutError):
        async with queue.claim(0, max_attempts=2):
            pass
    assert (await queue.failed().get(0), await client.value("result")) == (b"value", None)


async def test_commit_is_atomic_and_a_returned_value_keeps_its_priority(client):
    queue = client.priority_queue("jobs")
    await queue.put("late", 7)
    await queue.put("urgent", 1)
    async with queue.claim(0) as job:
        assert not await job.commit([Compare.version("missing") > 0], [Op.put("result", "wrong")])
    await end_claims(client)
    await until(lambda: client.get("jobs/00001/", prefix=True))
    async with queue.claim(0) as job:
        assert (await client.txn([job.held])).succeeded
        assert await job.commit([], [Op.put("result", job.value)])
        assert not (await client.txn([job.held])).succeeded
        with pytest.raises(RuntimeError, match="acknowledged already"):
            await job.commit()
    assert (await client.get("result")).kvs[0].version == 1 and await unfinished(client) == [b"late"]


async def test_a_new_consumer_finds_the_values_of_a_closed_one(client, endpoint):
    async with Client(endpoint) as other:
        for value in "abc":
            await other.queue("jobs").put(value)
            await other.queue("jobs").claim(0).__aenter__()
    for value in b"a", b"b", b"c":
        async with client.queue("jobs").claim(0) as job:
            assert (job.value, job.attempt) == (value, 2)


async def test_values_with_one_key_are_separate_claims(client):
    """Go's PriorityQueue starts its sequence again when a priority has no values."""
    queue = client.priority_queue("jobs")
    async with contextlib.AsyncExitStack() as blocks:
        for value in "ab":
            await client.put("jobs/00000/0000000000000000", value)
            await blocks.enter_async_context(queue.claim(0))
        assert await unfinished(client) == [b"a", b"b"]
    assert await unfinished(client) == []


async def test_other_recipes_do_not_see_the_keys_of_a_queue(client):
    for name in "app/jobs", "app/jobs/":
        await client.queue(name).put(name)
    async with client.queue("app/jobs").claim(0), client.queue("app/jobs/").claim(0):
        assert await client.values("app/jobs") == {}, "Go's consumers would take these keys"
        assert await client.group("app").members() == {}
        assert list((await client.values("app/__jobs/claimed/")).values()) == [b"app/jobs"]


@KINDS
@pytest.mark.parametrize("seed", range(scaled(4)))
async def test_lost_responses_and_late_requests_change_nothing(client, endpoint, monkeypatch, kind, seed):
    monkeypatch.setattr(_receipts, "RETRY_S", 0)
    rng, late, received = random.Random(seed), [], []
    async with Client(endpoint) as faulty:
        write, queue = faulty.caller.write, getattr(faulty, kind)("jobs")

        async def deliver_late(count):
            for _ in range(min(count, len(late))):
                await write(TXN, late.pop(rng.randrange(len(late))))

        async def unreliable_write(method, request, **options):
            await deliver_late(rng.randrange(2))
            if method is not TXN or b"receipts/" not in request.compare[0].key or rng.random() < 0.5:
                return await write(method, request, **options)
            if rng.random() < 0.5:
                await write(method, request, **options)
            late.append(request)
            raise OutcomeUnknown("the response was lost")

        monkeypatch.setattr(faulty.caller, "write", unreliable_write)
        for number in range(12):
            await queue.put(str(number))
        for number in range(6):
            received.append(await queue.get(0))
            async with queue.claim(0) as job:
                received.append(job.value)
                assert not await job.commit([Compare.version(f"gate/{number}") > 0], [Op.put("wrong")])
                await client.put(f"gate/{number}", "")
                await deliver_late(len(late))
                assert await job.commit([], [Op.put(f"results/{number}")])
        await deliver_late(len(late))
    assert received == [b"%d" % number for number in range(12)]
    assert await unfinished(client) == [] and await client.value("wrong") is None
    assert [kv.version for kv in (await client.get("results/", prefix=True)).kvs] == [1] * 6


@pytest.mark.parametrize("seed", range(2))
async def test_cancellations_lose_nothing_and_do_not_count(client, seed):
    rng, queue, received, count = random.Random(seed), client.queue("jobs"), [], 30
    for number in range(count):
        await queue.put(str(number))

    async def claim():
        async with queue.claim() as job:
            assert job.attempt == 1
            await asyncio.sleep(0.001)
            received.append(job.value)

    async def get():
        received.append(await queue.get())

    async with asyncio.timeout(60):
        while len(received) < count:
            task = asyncio.create_task(rng.choice([claim, get])())
            await asyncio.wait([task], timeout=rng.choice([0.001, 0.002, 0.004, 0.008, 0.1]))
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
    assert sorted(map(int, received)) == list(range(count))

    async def is_empty():
        return not await unfinished(client)

    await until(is_empty)


@pytest.mark.slow
async def test_a_canceled_get_returns_its_value_although_its_connection_stays_silent(client, endpoint):
    connections, muted = [], set()

    async def relay(reader, writer):
        async def copy(source, target):
            with contextlib.closing(target):
                while data := await source.read(65536):
                    if target not in muted:
                        target.write(data)

        theirs, ours = await asyncio.open_connection(*endpoint.rsplit(":", 1))
        connections.append(writer)
        await asyncio.gather(copy(reader, ours), copy(theirs, writer))

    @contextlib.contextmanager
    def mute(call):
        if call.method.endswith("/Txn") and not muted:
            muted.update(connections)
        yield

    async def is_removed():
        return not await client.queue("jobs").size()

    await client.queue("jobs").put("value")
    async with (
        tcp_server(relay) as address,
        Client(address, interceptors=[mute], timeout_s=1, keepalive_s=0) as cut,
    ):
        task = asyncio.create_task(cut.queue("jobs").get())
        await until(is_removed)
        task.cancel()
        assert await client.queue("jobs").get(30) == b"value"


async def test_a_closed_client_leaves_no_receipts(client, endpoint):
    producer = Client(endpoint)
    for count in (1, 2):
        async with producer:
            await producer.queue("jobs").put("value")
            assert len(await client.values("__jobs/")) == 1
        assert not await client.values("__jobs/") and await client.queue("jobs").size() == count


@pytest.mark.parametrize("puts_per_iteration", [1, 3])
async def test_overlapping_puts_keep_their_order_while_the_lease_is_granted(
    client, monkeypatch, puts_per_iteration
):
    lease, is_granted = await client.lease_grant(60), asyncio.Event()

    async def grant(ttl_s):
        await is_granted.wait()
        return lease

    monkeypatch.setattr(client, "lease_grant", grant)
    queue, puts = client.queue("jobs"), []
    for iteration in range(8):
        puts += [asyncio.create_task(queue.put(str(len(puts) + n))) for n in range(puts_per_iteration)]
        if iteration == 3:
            is_granted.set()
        await asyncio.sleep(0)
    await asyncio.gather(*puts)
    assert [int(await queue.get(0)) for _ in puts] == list(range(len(puts)))


async def test_removed_receipts_are_replaced(client):
    queue = client.queue("jobs")
    await queue.put("1")
    await client.lease_revoke((await client.get("__jobs/", prefix=True)).kvs[0].lease)
    await queue.put("2")
    await client.delete("__jobs/", prefix=True)
    assert [await queue.get(0), await queue.get(0), await queue.size()] == [b"1", b"2", 0]


@pytest.mark.slow
async def test_a_narrow_role_and_a_full_store_allow_get_but_not_claim(cluster, caplog):
    server = cluster.members[0].program[0]
    with running_cluster(server, flags=["--quota-backend-bytes=2000000", "--bcrypt-cost=4"]) as small:
        async with Client(small.endpoints, timeout_s=20) as setup:
            await setup.role_add("worker")
            await setup.role_grant_permission("worker", "readwrite", "jobs/", prefix=True)
            for name in "root", "worker":
                await setup.user_add(name, "secret")
                await setup.user_grant_role(name, name)
            await setup.auth_enable()
        async with Client(small.endpoints, user="worker", password="secret", timeout_s=20) as worker:
            queue = worker.queue("jobs")
            for value in "abc":
                await queue.put(value)
            assert await queue.get(0) == b"a"
            assert caplog.text.count("a lost response can lose a value") == 1
            with pytest.raises(PermissionDenied, match="grant readwrite on 'jobs/' and '__jobs/'"):
                await queue.claim(0).__aenter__()
        async with Client(small.endpoints, user="root", password="secret", timeout_s=20) as root:
            queue, filler, added = root.queue("jobs"), root.queue("filler"), 0
            job = await queue.claim(0).__aenter__()
            with pytest.raises(NoSpace):
                while added < 1000:
                    await filler.put("x" * 200_000)
                    added += 1
            assert await filler.size() == added, "a put() that failed took effect"
            with pytest.raises(NoSpace, match=r"space exceeded; claim\(\) stores"):
                await queue.claim(0).__aenter__()
            if small.members[0].is_kvstore:  # A full etcd 3.5.1 rejects even a transaction that only deletes.
                await job.__aexit__(None, None, None)
                assert await queue.get(0) == b"c" and await unfinished(root) == []


async def test_mistakes_are_explained(client, caplog):
    queue = client.queue("jobs")
    for options in {"max_attempts": 0}, {"max_attempts": 16}, {"ttl_s": 0}:
        with pytest.raises(ValueError, match=next(iter(options))):
            queue.claim(**options)
    with pytest.raises(RuntimeError, match=r"with queue\.claim"):
        _ = queue.claim().value
    await queue.put("value")
    async with queue.claim(0) as job:
        with pytest.raises(TypeError, match="pass the client"):
            pickle.dumps(job)
        with pytest.raises(TypeError, match="no truth value"):
            bool(job.held)
        with pytest.raises(ClientError):
            await job.commit([], [Op.put("result", lease=1)])
        assert await job.commit()
    with pytest.raises(RuntimeError, match="call claim"):
        await job.__aenter__()


async def test_the_synchronous_client(client, endpoint):
    with sync.Client(endpoint) as blocking:
        queue = blocking.queue("jobs")
        queue.put("value")
        with pytest.raises(KeyboardInterrupt), queue.claim(0):
            raise KeyboardInterrupt
        with pytest.raises(ZeroDivisionError), queue.claim(0, max_attempts=1) as job:
            assert (job.value, job.attempt, job.is_lost) == (b"value", 1, False)
            raise ZeroDivisionError
        with queue.failed().claim(0) as job:
            assert job.commit([], [Op.put("result", job.value)])
    assert await client.value("result") == b"value" and await unfinished(client) == []


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork()")
def test_a_forked_process_neither_ends_its_parents_claim_nor_shares_its_receipts(endpoint):
    script = """
import os, sys
from kvstore.client.sync import Client
queue = Client(sys.argv[1], timeout_s=20).queue("forked")
queue.put("parent")
with queue.claim(0) as job:
    if pid := os.fork():
        os.waitpid(pid, 0)
        print(job.commit(), queue.get(0), queue.size())
if not pid:
    queue.put("first"), queue.put("second")
    with queue.claim(0) as own:
        print(own.value, flush=True)
"""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", script, endpoint]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.stdout, result.stderr) == ("b'first'\nTrue b'second' 0\n", "")


@pytest.mark.slow
async def test_an_idle_consumer_gives_up_its_lease(client):
    async def has_ended():
        return not await client.values("__jobs/consumers/")

    await client.queue("jobs").put("value")
    async with client.queue("jobs").claim(0, ttl_s=1):
        assert not await has_ended()
    await until(has_ended)
