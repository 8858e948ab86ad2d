"""A paused leader resumes after another member has been elected (etcd issue 20418)."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from tools.launcher.cluster import running_cluster
from tools.launcher.ports import port_of
from tools.launcher.waiting import wait_for

READS = 50
READ_BYTES = 26  # minimum size of a read: two frame headers, the message prefix and a one-byte key


@pytest.mark.slow
def test_paused_leader_returns_no_stale_read():
    """The reads reach the paused leader's socket after the new leader has acknowledged a write. They are the first
    input that the old leader sees when it resumes, before it learns that it has lost its leadership."""
    with running_cluster(size=3) as cluster, ThreadPoolExecutor(READS) as pool:
        for number in range(3):
            old_leader = cluster.leader()
            others = [member for member in cluster.members if member is not old_leader]
            cluster.members[number].calls.put(b"k", b"old %d" % number)
            calls = old_leader.calls
            assert calls.range(b"k").kvs[0].value == b"old %d" % number  # also opens the connection
            old_leader.pause()
            try:
                wait_for(lambda: try_put(others, b"new %d" % number), "a new leader")  # noqa: B023
                reads = [pool.submit(calls.range, b"k", 20.0) for _ in range(READS)]
                wait_until_received(reads, port_of(old_leader.endpoint))
            finally:
                old_leader.resume()
            values = {read.result().kvs[0].value for read in reads if read.exception() is None}
            assert values <= {b"new %d" % number}, values
            errors = [read.exception() for read in reads if read.exception() is not None]
            assert all(isinstance(error, grpc.RpcError) for error in errors), errors
            cluster.wait_ready()
            assert calls.range(b"k").kvs[0].value == b"new %d" % number


def try_put(others, value):
    try:
        others[0].calls.put(b"k", value, timeout_s=5.0)
    except grpc.RpcError:
        return False
    return True


def wait_until_received(reads, port):
    """Waits for less than the reads' deadline, so that a failure shows their state before they expire."""

    def describe():
        outcomes = {repr(read.exception()) for read in reads if read.done()}
        return f"the reads; {unread_bytes(port)} bytes have arrived, and finished reads raised {outcomes}"

    wait_for(lambda: unread_bytes(port) >= READS * READ_BYTES, describe, 15)


def unread_bytes(port):
    """Returns the number of bytes that the kernel has received for this local port and that have not been read yet."""
    total = 0
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if int(fields[1].rpartition(":")[2], 16) == port:
            total += int(fields[4].rpartition(":")[2], 16)
    return total
