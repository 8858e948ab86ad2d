"""Errors that stop a member (kvstore/member/server/fatal.py), and the handshake of peers."""

import asyncio
import errno
import gc
import multiprocessing
import os
import queue
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import lmdb
import pytest

from kvstore import log
from kvstore.member.commands import FEATURE_VERSION
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.replication.snapshots import SnapshotExchange
from kvstore.member.server import fatal
from kvstore.member.server.member import THAW_EVERY_S, freeze_gc_survivors, young_object_count
from kvstore.member.server.peer_handshake import PeerHandshake
from kvstore.member.server.startup import one_time
from kvstore.member.settings.config import load
from kvstore.pb.internal_pb2 import MemberRecord, PeerHello
from raft import ConfState, InstallSnapshot, SnapshotMeta
from tests.unit.state.harness import Replica


class Stopped(Exception):
    """Raised by fail() here instead of ending the process."""


@pytest.fixture(autouse=True)
def nothing_ends_the_process(monkeypatch):
    def fail(reason):
        raise Stopped(reason)

    monkeypatch.setattr(fatal, "fail", fail)


def exchange_with_snapshot(tmp_path, content, *, open_snapshot=None):
    """Returns a SnapshotExchange that has received a snapshot file, and the lists of its failures and sent messages."""

    def received_snapshot(meta):
        exchange.install(meta, lambda: None)
        return True

    problems, sent = [], []
    peers = SimpleNamespace(notify=lambda *message: sent.append(message))
    machine = SimpleNamespace(database=SimpleNamespace(open_snapshot=open_snapshot))
    (tmp_path / "snap").mkdir()
    (tmp_path / "snap" / "file").write_bytes(content)
    exchange = SnapshotExchange(machine, None, peers, str(tmp_path / "snap"), problems.append)
    driver = SimpleNamespace(received_snapshot=received_snapshot, snapshots_in_check=0)
    exchange.received(
        driver,
        InstallSnapshot(2, 1, 1, SnapshotMeta(7, 1, ConfState((1, 2)))),
        str(tmp_path / "snap" / "file"),
    )
    return exchange, problems, sent


@pytest.fixture
def database(tmp_path):
    replica = Replica(tmp_path / "db")
    replica.put(b"k", b"good value")
    replica.machine.flush_and_close()
    return Path(replica.machine.database.path).read_bytes()


async def test_a_member_ends_if_a_snapshot_cannot_be_installed(tmp_path, database):
    """The member would otherwise continue with a partially installed state."""

    def open_snapshot(path):
        raise ValueError("half of it is installed")

    exchange, problems, _ = exchange_with_snapshot(tmp_path, database, open_snapshot=open_snapshot)
    await exchange.close()
    with pytest.raises(Stopped, match="half of it is installed"):
        fatal.fail_with(problems[0])


async def test_a_corrupt_snapshot_is_not_installed_and_its_sender_is_notified(tmp_path, database):
    exchange, problems, sent = exchange_with_snapshot(
        tmp_path, database.replace(b"good value", b"evil value")
    )
    await exchange.close()
    assert (problems, sent, os.listdir(tmp_path / "snap")) == ([], [(2, PeerMessage.BAD_COPY, b"")], [])


async def test_a_database_that_cannot_be_copied_stops_the_member():
    corruption = lmdb.PageNotFoundError("a damaged page")

    def snapshot_to(path):
        raise corruption

    problems, delivery_results, peers = [], [], SimpleNamespace(connect=None)
    exchange = SnapshotExchange(
        SimpleNamespace(database=SimpleNamespace(snapshot_to=snapshot_to)), None, peers, "", problems.append
    )
    exchange.send(InstallSnapshot(1, 2, 1, SnapshotMeta(7, 1, ConfState((1, 2)))), delivery_results.append)
    await asyncio.gather(*exchange._tasks)
    assert (problems, delivery_results) == ([corruption], [False])


def test_handshake():
    """A member stops if the cluster needs a newer version. A peer whose data directory ID differs from its member
    record has lost its data directory. That is detected even if the record is applied after the handshake.
    """
    machine = SimpleNamespace(cluster=SimpleNamespace(removed=set(), members={}))
    handshake = PeerHandshake(machine)
    with pytest.raises(Stopped, match=r"^the cluster holds .* Start this member with the version"):
        handshake.check(PeerHello(from_id=2, channel="raft", level=FEATURE_VERSION + 1))
    wiped_peer_hello = PeerHello(from_id=2, channel="raft", data_id=77, incarnation=1, level=FEATURE_VERSION)
    assert not handshake.check(wiped_peer_hello).refusal
    assert handshake.mismatched() == []
    machine.cluster.members[2] = MemberRecord(data_id=5)
    assert handshake.mismatched() == [2]
    assert handshake.check(wiped_peer_hello).code == "already-bootstrapped"
    assert not handshake.check(PeerHello(from_id=2, channel="raft", data_id=5, incarnation=2)).refusal
    assert handshake.mismatched() == []


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        (str(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "/data/member")), "make room on the disk"),
        (str(OSError(errno.EDQUOT, os.strerror(errno.EDQUOT), "/data/member")), "raise the quota"),
        ("/data/member/db/state.mdb: mdb_txn_commit: Input/output error", "copy the data directory"),
        ("cannot use data directory /data: Read-only file system", "make it writable"),
        ("/data/member/db/state.mdb: Permission denied", f"`chown -R {os.geteuid()}`"),
        (str(OSError(errno.EMFILE, os.strerror(errno.EMFILE))), "limit of open files"),
        ("write-ahead log is corrupt: /data/member/wal/1.wal at byte 24: …", "with a new data directory"),
        (
            "/data/member/db/state.mdb: MDB_CORRUPTED: Located page was wrong type",
            "restore the last snapshot",
        ),
        ("mdb_put: MDB_MAP_FULL: Environment mapsize limit reached", "--quota-backend-bytes"),
    ],
)
def test_errors_of_a_disk_say_what_to_do(reason, advice):
    message = fatal.with_advice(reason)
    assert message.startswith(f"{reason}; ") and advice in message
    other = "listen tcp 0.0.0.0:80: bind: Permission denied"
    assert fatal.with_advice(other) == other


async def test_corrupt_database_restarts_the_member(monkeypatch):
    """The member restarts whether a request handler or an event loop callback hits the corruption."""
    reasons = []
    monkeypatch.setattr(fatal, "restart_for_repair", reasons.append)
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(log, "on_unexpected", None)
    fatal.watch_database(loop, "/data/state.mdb")
    corruption = lmdb.CorruptedError("mdb_get: MDB_CORRUPTED: Located page was wrong type")
    log.unexpected(ValueError("not the database"))
    assert not reasons
    log.unexpected(corruption)
    loop.call_exception_handler({"message": "", "exception": corruption})
    assert reasons == [f"/data/state.mdb: {corruption}"] * 2
    loop.set_exception_handler(None)


def test_a_member_that_restarts_itself_does_not_force_a_new_cluster_again(monkeypatch):
    environments = []
    monkeypatch.setattr(
        os, "execve", lambda program, arguments, environment: environments.append(environment)
    )
    monkeypatch.setattr(log, "close", lambda: None)
    fatal.restart_for_repair("a flipped bit")
    for config in (load(["--force-new-cluster"], {}), load([], {"ETCD_FORCE_NEW_CLUSTER": "true"})):
        assert one_time.without_one_time_actions(config, os.environ).force_new_cluster
        assert not one_time.without_one_time_actions(config, environments[0]).force_new_cluster


def frozen_counts_over_a_day():
    """Returns how many objects are frozen after the full collections before, at and after the daily unfreezing."""
    now, counts, live_objects = 0.0, [], []
    gc.collect()
    freeze_gc_survivors(lambda: now)
    gc.collect()  # CPython postpones full collections in proportion to the survivors of the previous one.
    before = gc.get_freeze_count()
    live_objects += [[] for _ in range(100_000)]
    counts.append(gc.get_freeze_count() - before)
    now = THAW_EVERY_S + 1
    for _ in range(2):
        gc.collect()
        counts.append(gc.get_freeze_count())
    return counts


def test_the_garbage_collector_visits_objects_once():
    """Once a day, the collector visits all objects again. Its schedule depends on the heap, hence the new process."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        newly_frozen, after_a_day, after_next_collection = pool.submit(frozen_counts_over_a_day).result()
    assert newly_frozen > 50_000
    assert after_a_day == 0
    assert after_next_collection > 100_000


def test_counting_young_objects_does_not_break_a_tuple_that_another_thread_builds():
    """The member imports aiohttp in a thread, which builds tuples from generators while the member ticks."""
    is_building, may_finish, tuples = queue.SimpleQueue(), queue.SimpleQueue(), []

    def items():
        is_building.put(None)
        yield may_finish.get()

    def begin_tuple():
        tuples.append(pool.submit(tuple, items()))
        is_building.get()

    def switch_threads(*_):
        may_finish.put("item")
        tuples[-1].exception()
        begin_tuple()

    with ThreadPoolExecutor(1) as pool:
        begin_tuple()
        gc.disable()  # The tuples must stay in the youngest generation.
        sys.setprofile(switch_threads)
        try:
            count = young_object_count()
        finally:
            sys.setprofile(None)
            gc.enable()
            may_finish.put("item")
    assert count > 0 and {each.result() for each in tuples} == {("item",)}
