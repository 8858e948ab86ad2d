"""Members under load stay within a memory limit of 128 MiB (docs/reference/limits.md). The tests require root."""

import asyncio
import json
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

import grpc
import pytest

from kvstore.client import Client
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.control_groups import limited_cluster
from tests.support.programs import run_kvctl
from tests.support.transactions import Transactions
from tests.unit.state.harness import get, nested, put
from tools.launcher.cluster import running_cluster

pytestmark = pytest.mark.deep
MB = 10**6


def write(endpoints, writers, keys_per_writer, value_bytes):
    """Runs concurrent writers, each on a separate connection. Every write must succeed."""

    async def writer(number):
        async with Client(endpoints[number % len(endpoints)], timeout_s=60) as client:
            for key in range(keys_per_writer):
                await client.put(f"k/{number:03}/{key:03}", bytes(value_bytes))

    async def all_writers():
        await asyncio.gather(*map(writer, range(writers)))

    asyncio.run(all_writers())


@pytest.mark.parametrize("limited", [("m1", "m2", "m3"), ("m3",)], ids=["all limited", "follower limited"])
def test_a_follower_catches_up(limited):
    with limited_cluster(3, limited) as cluster:
        first, _, follower = cluster.members
        follower.stop()
        cluster.wait_ready()
        first.calls.put_all((b"k/%05d" % number, bytes(2000)) for number in range(50_000))
        follower.serve()
        assert follower.calls.range(b"k/", range_end=b"k0", count_only=True).count == 50_000


@pytest.mark.parametrize(("writers", "only_at_leader"), [(16, True), (16, False), (64, True)])
def test_concurrent_writers_of_large_values(writers, only_at_leader):
    with limited_cluster(3) as cluster:
        endpoints = [cluster.leader().endpoint] if only_at_leader else cluster.endpoints
        write(endpoints, writers, 192 // writers, MB)
        assert len(cluster.hashes()) == 1


def test_commands_that_read_many_large_values(tmp_path):
    with limited_cluster(1) as cluster, running_cluster() as target:

        def kvctl(*words, endpoint=cluster.endpoints[0]):
            status, output, errors = run_kvctl(
                [f"--endpoints={endpoint}", "--command-timeout=60s", *map(str, words)]
            )
            assert status == 0, (words, errors)
            return output, errors

        async def scan():
            async with Client(cluster.endpoints, timeout_s=60) as client:
                return [len(kv.value) async for kv in client.scan("k/")]

        # The small values come first, so that paginated reads use a large page size when they reach the large values.
        values = {f"k/a{number:03}": "small" for number in range(200)}
        values |= {f"k/b{number:03}": "x" * MB for number in range(64)}
        original, exported = tmp_path / "original.json", tmp_path / "exported.json"
        original.write_text(json.dumps(values))
        kvctl("import", original)
        kvctl("export", "k/", "--output", exported)
        assert json.loads(exported.read_text()) == values
        assert b"264 unchanged" in kvctl("import", exported)[1]
        assert asyncio.run(scan()) == list(map(len, values.values()))
        assert kvctl("get", "k/", "--prefix")[0].count(b"\n") == 2 * len(values)

        revision = json.loads(kvctl("del", "k/", "--prefix", "-w", "json")[0])["header"]["revision"]
        assert kvctl("diff", "--revision", revision - 1)[0].count(b"\n") == len(values)
        kvctl("undo", "--revision", revision, "--yes")
        assert b"264 unchanged" in kvctl("import", exported, "--dry-run")[1]
        kvctl("history", "k/b000")
        kvctl("log")
        kvctl("migrate", "--from", cluster.endpoints[0], endpoint=target.endpoints[0])
        assert target.members[0].calls.range(b"k/", range_end=b"k0", count_only=True).count == len(values)


def test_a_range_and_a_snapshot_of_120_mb(tmp_path):
    with limited_cluster(1) as cluster:
        (member,) = cluster.members
        write(cluster.endpoints, 4, 30, MB)
        with pytest.raises(grpc.RpcError, match="read the range in pages"):
            member.calls.range_all()
        assert len(member.calls.range(b"k/", range_end=b"k0", limit=20).kvs) == 20

        url, body = (
            f"http://{member.endpoint}/v3/kv/range",
            b'{"key": "AA==", "range_end": "AA==", "limit": %d}',
        )
        with urllib.request.urlopen(url, body % 20) as response:
            assert len(response.read()) > 20 * MB
        with pytest.raises(urllib.error.HTTPError, match="400") as rejection:
            urllib.request.urlopen(url, body % 0)
        rejection.value.close()

        stream = member.calls.method("unary_stream", "KV/RangeStream", pb.RangeStreamResponse)
        chunks = stream(pb.RangeRequest(key=b"k/", range_end=b"k0"), timeout=60)
        assert sum(len(chunk.range_response.kvs) for chunk in chunks) == 120

        snapshot = tmp_path / "snapshot.db"
        assert run_kvctl([f"--endpoints={member.endpoint}", "snapshot", "save", str(snapshot)])[0] == 0
        assert snapshot.stat().st_size > 120 * MB


def outcome(member, request):
    """Returns "ok", or the start of the error with which the member rejected the transaction or its response."""
    try:
        member.calls("KV/Txn", request, timeout_s=120)
    except grpc.RpcError as error:
        return " ".join(error.details().split()[:4])
    return "ok"


@pytest.mark.timeout(3600)
def test_generated_transactions_over_200_mb():
    """Small and large values take 100 MB each. Whatever a batch of transactions replaces or deletes is put back."""
    rng, outcomes = Random(1), Counter()
    sizes = {b"d/%05d" % number: MB if number % 21 == 0 else 50_000 for number in range(2_100)}
    source = Transactions(rng, sorted(sizes), lambda: b"small", deleted_max=3)
    with limited_cluster(3) as cluster, ThreadPoolExecutor(10) as pool:
        first = cluster.members[0]

        def refill(intact):
            missing = [key for key in sizes if key not in intact]
            list(pool.map(lambda key: first.calls.put(key, bytes(sizes[key])), missing))
            return first.calls.status().header.revision

        revision = refill(())
        for _ in range(20):
            requests = [source.next(revision, sizes) for _ in range(50)]
            outcomes.update(pool.map(outcome, rng.choices(cluster.members, k=50), requests))
            intact = first.calls.range(b"d/", 60, range_end=b"d0", keys_only=True, max_mod_revision=revision)
            revision = refill({kv.key for kv in intact.kvs})
            first.calls.compact(revision - 2, timeout_s=120)  # A member paces a large compaction over 10 s.
        print(outcomes)
        # Most transactions must succeed, and some must ask for more data than the member can return.
        assert outcomes["ok"] > 500 and outcomes["etcdserver: request timed out"] > 10, outcomes
        assert len(cluster.hashes()) == 1


def test_small_requests_that_would_write_a_lot():
    keys = [b"k/%03d/%03d" % (writer, key) for writer in range(4) for key in range(30)]
    with limited_cluster(1) as cluster, ThreadPoolExecutor(120) as pool:
        (member,) = cluster.members
        write(cluster.endpoints, 4, 30, MB)
        keep_all = pb.TxnRequest(success=[put(key, ignore_value=True) for key in keys])
        assert outcome(member, keep_all) == "kvstore: the transaction keeps"
        list(pool.map(lambda key: member.calls.put(key, b"", ignore_value=True, timeout_s=60), keys))

        watch = pb.WatchCreateRequest(key=b"k/", range_end=b"k0", prev_kv=True)
        stream = member.calls.stream("Watch/Watch", pb.WatchRequest(create_request=watch))
        assert next(stream.responses).created
        member.calls.delete(b"k/", b"k0")
        assert "watch without prev_kv" in next(stream.responses).cancel_reason
        stream.close()

        def nested_gets(*widths):
            operations = [get(b"a", b"b")] * widths[0]
            for width in widths[1:]:
                operations = [nested(*operations)] * width
            return pb.TxnRequest(success=operations)

        assert outcome(member, nested_gets(42, 42, 42)) == "kvstore: the transaction has"
        assert set(pool.map(outcome, [member] * 8, [nested_gets(25, 25, 25)] * 8)) == {"ok"}

        for number in range(100):
            member.calls.put(b"long/%03d" % number + bytes(MB // 2), b"")
        with pytest.raises(grpc.RpcError, match="delete them in parts"):
            member.calls.delete(b"long/", b"long0")
