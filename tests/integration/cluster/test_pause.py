"""A leader that is stopped where it stands, and goes on when another has taken its place (etcd issue 20418)."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from tools.launcher.cluster import running_cluster
from tools.launcher.ports import port_of
from tools.launcher.waiting import wait_for

READS = 50
READ_BYTES = 26  # at least: two frames' headers, the message's prefix, a key of one byte


def test_paused_leader_returns_no_stale_read():
    """The reads reach its sockets while it is stopped, after the write was acknowledged elsewhere: they are the first
    it sees when it goes on, and nothing has told it by then that it leads no more."""
    with running_cluster(size=3) as cluster, ThreadPoolExecutor(READS) as pool:
        for number in range(3):
            paused = cluster.leader()
            others = [member for member in cluster.members if member is not paused]
            cluster.members[number].calls.put(b"k", b"old %d" % number)
            assert paused.calls.range(b"k").kvs[0].value == b"old %d" % number  # its connection is up
            paused.pause()
            try:
                wait_for(lambda: written(others, b"new %d" % number), "a write without it")  # noqa: B023
                reads = [pool.submit(paused.calls.range, b"k", 20.0) for _ in range(READS)]
                wait_for(
                    lambda p=paused: unread_bytes(port_of(p.endpoint)) >= READS * READ_BYTES, "the reads"
                )
            finally:
                paused.resume()
            values = {read.result().kvs[0].value for read in reads if read.exception() is None}
            assert values <= {b"new %d" % number}, values
            refused = [read.exception() for read in reads if read.exception() is not None]
            assert all(isinstance(each, grpc.RpcError) for each in refused), refused
            cluster.wait_ready()
            assert paused.calls.range(b"k").kvs[0].value == b"new %d" % number


def written(others, value):
    try:
        others[0].calls.put(b"k", value, timeout_s=5.0)
    except grpc.RpcError:
        return False
    return True


def unread_bytes(port):
    """The number of bytes that the kernel has received for this port of 127.0.0.1 and that were not read yet."""
    found = 0
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if int(fields[1].rpartition(":")[2], 16) == port:
            found += int(fields[4].rpartition(":")[2], 16)
    return found
