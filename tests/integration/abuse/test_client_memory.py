"""Clients that stall do not push a member past a real memory limit, and other clients are unaffected
(docs/reference/limits.md). The tests require root."""

import asyncio
import contextlib
import json
import resource
import time
import urllib.request
from pathlib import Path

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.integration.abuse.stalled_clients import CLIENTS, KEYS, MB, as_json, keys, post, stalled
from tests.support.control_groups import MemoryGroup
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.deep


@contextlib.contextmanager
def limited_member(name, limit_mib):
    group = MemoryGroup(name, limit_mib << 20)
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    def limit(member):
        member.program = (*group.launcher, *member.program)

    try:
        with running_cluster(prepare=limit) as cluster:
            (member,) = cluster.members
            member.group = group
            member.calls.put_all(KEYS.items())
            assert download(member, 1) == 1  # loads the HTTP server, which needs memory too
            yield member
    finally:
        group.remove()


@pytest.fixture(scope="module", params=[128, 256], ids="{} MiB".format)
def member(request):
    with limited_member("clients", request.param) as member:
        yield member


def download(member, count):
    """Reads up to `count` keys through the gateway, and returns how many it received."""
    with urllib.request.urlopen(f"http://{member.endpoint}/v3/kv/range", as_json(**keys(count))) as response:
        return len(json.load(response)["kvs"])


def wait_until_idle(member):
    """Waits until the member has done all the work that its clients asked for: it neither runs nor waits for a CPU."""

    def busy_s():
        return sum(map(int, Path(f"/proc/{member.process.pid}/schedstat").read_text().split()[:2])) / 1e9

    def is_idle():
        before = busy_s()
        time.sleep(0.3)
        return busy_s() - before < 0.05

    wait_for(is_idle, "an idle member", timeout_s=120)


def test_a_large_download_is_served_beside_a_paused_one(member):
    with urllib.request.urlopen(f"http://{member.endpoint}/v3/kv/range", as_json(**keys(10_000))) as paused:
        assert download(member, 10_000) == 10_000
        assert len(json.load(paused)["kvs"]) == 10_000
    assert download(member, 0) == 20_000


@pytest.mark.parametrize("name", CLIENTS)
def test_stalled_clients_stay_within_the_limit(member, name):
    try:
        with stalled(member.endpoint, *CLIENTS[name]()):
            wait_until_idle(member)
            member.calls.put(b"other client", b"v", timeout_s=60)
            assert len(member.calls.range(timeout_s=60, **keys(1000)).kvs) == 1000
            if not name.startswith("idle"):  # idle clients are not closed to make room for new connections
                assert download(member, 1000) == 1000
        wait_until_idle(member)
        assert download(member, 1000) == 1000
    finally:
        assert not member.group.oom_kills
    assert [line for line in member.log_path.read_text().splitlines() if "Traceback" in line] == []


def test_idle_watchers_outlast_stalled_clients(member):
    request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"watched"))
    with contextlib.closing(member.calls.stream("Watch/Watch", *[request] * 10_000)) as stream:
        assert all(next(stream.responses).created for _ in range(10_000))
        with stalled(member.endpoint, *CLIENTS["gRPC ranges, closed window"]()):
            wait_until_idle(member)
            member.calls.put(b"watched", b"v")
            assert len({next(stream.responses).watch_id for _ in range(10_000)}) == 10_000
    assert not member.group.oom_kills


async def read_slowly(member, request, size, started):
    """Sends a request, and reads `size` bytes at about 1 MB per second. `started` is released at the first bytes."""
    host, port = member.endpoint.rsplit(":", 1)
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(request)
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        started.release()
        for _ in range(size // 50_000):
            await reader.readexactly(50_000)
            await asyncio.sleep(0.05)


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["range", "watch"])
async def test_slow_readers_of_more_than_the_limit_are_all_served(member, kind):
    request = {
        "range": post("kv/range", as_json(**keys(1000))),
        "watch": post("watch", as_json(create_request={"key": b"fan-out"})),
    }[kind]
    started = asyncio.Semaphore(0)
    async with asyncio.timeout(200), asyncio.TaskGroup() as readers:
        for _ in range(250):
            readers.create_task(read_slowly(member, request, 4 * MB // 3, started))
        for _ in range(250):
            await started.acquire()
        member.calls.put(b"fan-out", bytes(MB))
    assert not member.group.oom_kills


@pytest.mark.parametrize("limit_mib", [128, 256])
def test_leases_are_rejected_when_they_fill_the_memory(limit_mib):
    with limited_member("leases", limit_mib) as member:
        lease = member.calls("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3600)).ID
        with pytest.raises(grpc.RpcError, match="leases and their keys have filled"):
            for first in range(0, limit_mib * 1100, 100):
                names = ((b"%09d" % number).ljust(1000) for number in range(first, first + 100))
                puts = [{"request_put": {"key": name, "lease": lease}} for name in names]
                member.calls("KV/Txn", pb.TxnRequest(success=puts), timeout_s=60)
        member.calls.put(b"without a lease", b"v")
        assert not member.group.oom_kills


def test_a_member_with_72_mib_serves_ordinary_clients():
    request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"watched"))
    with limited_member("small", 72) as member:
        with contextlib.closing(member.calls.stream("Watch/Watch", *[request] * 2000)) as stream:
            assert all(next(stream.responses).created for _ in range(2000))
            assert [download(member, 3000) for _ in range(5)] == [3000] * 5
            member.calls.put(b"watched", b"v")
            assert len({next(stream.responses).watch_id for _ in range(2000)}) == 2000
        assert not member.group.oom_kills
