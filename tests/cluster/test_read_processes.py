"""Clients notice nothing of read processes: not when their connection moves there, nor when it comes back."""

import contextlib
import glob
import os
import re
import signal
import threading
import urllib.request
from pathlib import Path

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.version import COMPILED
from tests.cluster.eager_readers import EAGER_READERS
from tests.lab.calls import Calls
from tests.lab.members import QUICK_ELECTIONS, running_cluster
from tests.lab.waiting import wait_for

FLAGS = (*QUICK_ELECTIONS, "--max-read-processes=1")


def eager(size, *flags):
    def prepare(member):
        member.program = EAGER_READERS

    return running_cluster(size=size, flags=(*FLAGS, *flags), prepare=prepare)


def read_processes(member):
    pid = member.process.pid
    found = []
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with contextlib.suppress(OSError):
            found += [int(child)] * (b"readers.process" in Path(f"/proc/{child}/cmdline").read_bytes())
    return found


def sockets_of(pid):
    found = set()
    for path in glob.glob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):
            found.add(os.readlink(path))
    return {name for name in found if name.startswith("socket:")}


class Reader(Calls):
    """A new connection to a member. It knows its own socket there, because any other one may be lent too."""

    def __init__(self, member):
        super().__init__(member.endpoint, ("grpc.use_local_subchannel_pool", 1))
        member.calls.range(b"k")
        self._member, self._others = member, sockets_of(member.process.pid)

    def is_lent(self):
        """The member keeps a descriptor of what it lends."""
        own = sockets_of(self._member.process.pid) - self._others
        return any(own & sockets_of(pid) for pid in read_processes(self._member))

    def read_until_lent(self):
        wait_for(lambda: [self.range(b"k") for _ in range(30)] and self.is_lent(), "a lent connection")


@contextlib.contextmanager
def lent(member):
    """Calls on a connection that a read process has."""
    with contextlib.closing(Reader(member)) as calls:
        calls.read_until_lent()
        yield calls


@pytest.fixture(scope="module", params=[1, 3], ids=["alone", "follower"])
def members(request):
    """One that writes, and one that reads."""
    with eager(request.param) as cluster:
        leader = cluster.leader()
        yield leader, next((each for each in cluster.members if each is not leader), leader)


def test_reads_have_every_acknowledged_write(members):
    writer, reader = members
    with lent(reader) as calls:
        for number in range(200):
            revision = writer.calls.put(b"k%d" % (number % 5), b"%d" % number).header.revision
            one, some = calls.range(b"k%d" % (number % 5)), calls.range(b"k", range_end=b"l", limit=2)
            assert (one.kvs[0].value, one.header.revision, some.count) == (
                b"%d" % number,
                revision,
                min(5, number + 1),
            )
        assert one.header == reader.calls.range(b"k").header
        assert calls.is_lent()


def test_serializable_reads_need_nothing_of_the_member(members):
    with lent(reader := members[1]) as calls:
        expected = calls.range(b"k", range_end=b"l")
        reader.pause()
        try:
            assert calls.range(b"k", range_end=b"l", serializable=True) == expected
        finally:
            reader.resume()


def test_a_lent_connection_that_is_idle_leaves_room_for_a_busy_one(members):
    with lent(members[1]) as idle, lent(members[1]) as busy:
        assert idle.is_lent() and busy.is_lent()


def test_errors_are_the_members(members):
    writer, reader = members
    revision = writer.calls.put(b"old", b"").header.revision
    with lent(reader) as calls:
        writer.calls("KV/Compact", pb.CompactionRequest(revision=revision))
        for request, text in (
            (pb.RangeRequest(), "key is not provided"),
            (pb.RangeRequest(key=b"k", revision=revision - 1), "has been compacted"),
            (pb.RangeRequest(key=b"k", revision=revision + 1), "is a future revision"),
        ):
            with pytest.raises(grpc.RpcError, match=text):
                calls("KV/Range", request)
        assert calls.is_lent()


def test_any_other_call_brings_the_connection_back_with_its_open_reads(members):
    writer, reader = members
    for number in range(20):
        writer.calls.put(b"large/%d" % number, b"v" * 50_000)
    counts, done = [], threading.Event()

    def read():
        while not done.is_set():
            counts.append(None)
            counts[-1] = len(calls.range(b"large/", range_end=b"large0").kvs)

    with lent(reader) as calls:
        thread = threading.Thread(target=read)
        thread.start()
        try:
            for number in range(5):
                calls.put(b"own", b"%d" % number)
                assert calls.range(b"own").kvs[0].value == b"%d" % number
                wait_for(calls.is_lent, "it is lent again")
        finally:
            done.set()
            thread.join()
    assert set(counts) == {20}


def test_more_changes_than_are_passed_on(members):
    writer, reader = members
    with lent(reader) as calls:
        for number in range(3):
            puts = [{"request_put": {"key": b"many/%d/%d" % (number, at)}} for at in range(128)]
            writer.calls("KV/Txn", pb.TxnRequest(success=puts))
            writer.calls.put(b"many/%d" % number, b"v" * 1_400_000)
        writer.calls.delete(b"many/", range_end=b"many0")
        assert calls.range(b"many/", range_end=b"many0").count == 0


def test_its_calls_are_in_the_members_metrics(members):
    def counted():
        page = urllib.request.urlopen(f"http://{reader.endpoint}/metrics").read().decode()
        names = ('grpc_server_handled_total{grpc_code="OK",grpc_method="Range"', "etcd_mvcc_range_total")
        return [float(re.search(f"^{re.escape(name)}.* (.*)", page, re.M)[1]) for name in names]

    with lent(reader := members[1]) as calls:
        before = counted()
        for _ in range(500):
            calls.range(b"k")
        wait_for(lambda: all(now - then >= 500 for now, then in zip(counted(), before)), "all are counted")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_clients_of_a_process_that_fails_connect_again(number):
    with eager(1) as cluster, lent(member := cluster.members[0]) as calls:
        os.kill(read_processes(member)[0], number)
        member.wait_said("a read process has ended")
        with contextlib.suppress(grpc.RpcError):
            calls.range(b"k")
        calls.read_until_lent()


def test_authentication_holds_from_the_next_call_on():
    with eager(1) as cluster, lent(member := cluster.members[0]) as calls:
        member.calls("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="secret"))
        member.calls("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        member.calls("Auth/AuthEnable", pb.AuthEnableRequest())
        with pytest.raises(grpc.RpcError, match="user name is empty"):
            calls.range(b"k", serializable=True)
        wait_for(lambda: not read_processes(member), "the process has ended")


def test_a_member_that_is_added_ends_reads_without_a_majority():
    with eager(1) as cluster, lent(member := cluster.members[0]) as calls:
        member.calls(
            "Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        )
        calls.range(b"k")
        member.pause()
        with pytest.raises(grpc.RpcError, match="Deadline Exceeded"):
            calls.range(b"k", timeout_s=0.3)


@pytest.mark.skipif(
    COMPILED, reason="the compiled build keeps its log for the follower: no constant can be patched"
)
def test_a_snapshot_replaces_the_database_under_it():
    with eager(3, "--snapshot-count=10") as cluster:
        leader = cluster.leader()
        follower = next(each for each in cluster.members if each is not leader)
        with lent(follower) as calls:
            [first] = read_processes(follower)
            follower.pause()
            leader.calls.put_all((b"k", b"v" * 3000) for _ in range(12_000))
            revision = leader.calls.put(b"k7").header.revision
            follower.resume()
            assert calls.range(b"k7").kvs[0].mod_revision == revision
            assert follower.has_logged("installed a snapshot")
            wait_for(lambda: first not in read_processes(follower), "the process has ended")


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_it_ends_with_its_member(end):
    with eager(1) as cluster, lent(member := cluster.members[0]):
        [pid] = read_processes(member)
        getattr(member, end)()
        stat = Path(f"/proc/{pid}/stat")
        wait_for(lambda: not stat.exists() or " Z " in stat.read_text(), "the process has ended")
        assert not member.has_logged("a read process has ended; its clients connect again")
