"""Tests the phase transitions of a takeover, in which kvstore replaces etcd in etcd's data directory (decision
0008).

While etcd runs, kvstore copies its database and follows its log. It must commit exactly the entries that etcd has
committed.
"""

import asyncio
import fcntl
import os
import shutil
from random import Random
from types import SimpleNamespace

import pytest

from kvstore.backup import take_over
from kvstore.backup.etcd_directory import open_beside
from kvstore.backup.take_over import TRANSITIONS, Phase
from kvstore.backup.verify_etcd import state, tail
from kvstore.member.commands import decode_commands
from kvstore.member.server.fatal import MemberFailed, RestartRequested
from kvstore.member.settings.config import load
from kvstore.pb.etcdlog_pb2 import Entry, HardState, Request, SnapshotMark
from kvstore.pb.etcdserverpb_pb2 import Member, PutRequest
from kvstore.pb.internal_pb2 import AuthorizedCommand, MemberRecord
from raft import AppendEntries, Config, RawNode, SnapshotMeta
from raft import Entry as RaftEntry
from raft import HardState as RaftState
from raft.membership import initial
from tests.support.fixtures.etcd_directory import ADD, change, database
from tests.unit.etcd_db.etcd_log import Writer
from tools.launcher.waiting import until

MEMBERS = (7, 8, 9)


class Follower:
    """Stands in for the member's Raft driver. It outlives restarts, like the member's log and state on disk."""

    member_id, unapplied, persisted_to, submitted_to = 7, 0, 0, 0

    def __init__(self):
        self.node = RawNode(
            Config(id=7),
            hard_state=RaftState(1, 0, 3),
            snapshot=SnapshotMeta(3, 1, initial(MEMBERS)),
            entries=[],
            applied=3,
            random=Random(1),
        )
        members = {member_id: MemberRecord(member=Member(ID=member_id)) for member_id in MEMBERS}
        self.machine = SimpleNamespace(
            applied_index=3, revision=1, cluster=SimpleNamespace(members=members, removed=set())
        )
        self.committed = []

    def received(self, messages):
        for message in messages:
            self.node.step(message)
        while self.node.has_ready():
            ready = self.node.ready()
            for entry in ready.committed:
                self.committed.append((entry.index, entry.term, value(entry.data)))
                self.machine.applied_index = entry.index
            self.node.persisted(ready.number)
            self.node.applied_to(self.machine.applied_index)

    def wake(self):
        pass

    def report_process_ended(self, node_id):
        pass


def put(index, term, value=b""):
    """Returns an entry of etcd's log that puts a value, which defaults to the index."""
    payload = PutRequest(key=b"k", value=value or b"%d" % index).SerializeToString()
    return Entry(index=index, term=term, data=Request(put=payload).SerializeToString())


def value(data):
    """Returns the value that a translated entry puts, or b"" for an empty entry."""
    if not data:
        return b""
    [(_, payload)] = decode_commands(data)
    return PutRequest.FromString(AuthorizedCommand.FromString(payload).payload).value


class Host:
    """The data directory of one of three etcd members, in which kvstore can be started repeatedly."""

    def __init__(self, folder):
        self.folder, self.driver = folder, Follower()
        self.records = [change(index, ADD, member_id) for index, member_id in enumerate(MEMBERS, 1)]
        database(folder, applied=3)
        self.append_to_etcd_log(HardState(term=1, commit=3))

    @property
    def phase(self):
        record = take_over.load_record(str(self.folder))
        return record.phase if record else Phase.ABSENT

    def append_to_etcd_log(self, *records):
        """Appends records to etcd's write-ahead log."""
        self.records += records
        Writer(self.folder / "member" / "wal", member_id=7).file(0, self.records)

    def start(self, *, etcd_runs=False, has_leader=False):
        """Starts kvstore, lets the takeover advance as far as it can, and kills kvstore. Returns the phase."""
        with (self.folder / "member" / "snap" / "db").open("rb") as file:
            if etcd_runs:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for _ in range(4):
                try:
                    asyncio.run(self._run(has_leader))
                    return self.phase
                except RestartRequested:
                    if self.phase is Phase.ABSENT:
                        self.driver = Follower()
        raise AssertionError("kvstore restarts endlessly")

    async def _run(self, has_leader):
        directory, follower = open_beside(load(["--data-dir", str(self.folder)], {}))
        try:
            if follower is not None:
                task = asyncio.create_task(follower.follow(self.driver))
                await until(lambda: task.done() or follower._has_caught_up)
                if task.done():
                    task.result()
                if has_leader:
                    follower.settle()
        finally:
            for lock in (directory.lock_fd, directory.etcd_lock_fd, follower._lock if follower else -1):
                if lock >= 0:
                    os.close(lock)

    def reach(self, phase):
        """Runs kvstore until the takeover is in this phase."""
        shutil.copy(self.folder / "member" / "snap" / "db", self.folder / "snapshot.db")
        if phase is not Phase.ABSENT:
            self.start(etcd_runs=phase is Phase.FOLLOWING, has_leader=phase is Phase.SERVING)
        assert self.phase is phase


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Disables the comparison with etcd's data, because Follower has no data. test_verify_etcd.py tests it."""
    for module, name in (
        (state, "difference"),
        (state, "summary_difference"),
        (tail, "first_uncertain_entry"),
    ):
        monkeypatch.setattr(module, name, lambda *_: "")
    return Host(tmp_path)


@pytest.mark.parametrize("phase", Phase)
def test_a_restart_stays_in_its_phase(host, phase):
    host.reach(phase)
    expected = Phase.FOLLOWING if phase is Phase.ABSENT else phase
    assert host.start(etcd_runs=expected is Phase.FOLLOWING) is expected


@pytest.mark.parametrize("phase", [Phase.ABSENT, Phase.FOLLOWING, Phase.ELECTING])
def test_abort_and_retry_copies_everything_that_etcd_wrote_meanwhile(host, phase):
    """After the abort, etcd's elections reach and then exceed the term that kvstore had chosen for itself."""
    host.reach(phase)
    for index, term in ((4, 2), (5, 3)):
        host.append_to_etcd_log(put(index, term), HardState(term=term, commit=index))
        assert host.start(etcd_runs=True) is Phase.FOLLOWING
    host.append_to_etcd_log(put(6, 3), HardState(term=3, commit=6))
    assert host.start(has_leader=True) is Phase.SERVING
    assert host.driver.committed == [(4, 2, b"4"), (5, 3, b"5"), (6, 3, b"6")]


@pytest.mark.parametrize("written", [put(4, 2), Entry(index=4, term=2)], ids=["write", "election"])
@pytest.mark.parametrize("event", ["leader", "vote", "entry"])
def test_after_taking_part_in_kvstores_cluster_the_histories_are_never_merged(host, event, written):
    host.reach(Phase.SERVING if event == "leader" else Phase.ELECTING)
    if event == "vote":
        host.driver.node.vote = 8
    elif event == "entry":
        host.driver.received([AppendEntries(8, 7, 2, 3, 1, [RaftEntry(4, 1, b"")], 3)])
    with pytest.raises(MemberFailed, match="Stop it"):
        host.start(etcd_runs=True)
    assert host.start() is Phase.SERVING
    host.append_to_etcd_log(written)
    with pytest.raises(MemberFailed, match="cannot be merged"):
        host.start()
    (host.folder / "kvstore").rename(host.folder / "aside")  # as the error advises
    host.driver = Follower()
    assert host.start() is Phase.ELECTING
    assert host.driver.node.last_index == 4


def test_an_interrupted_copy_is_made_again(host):
    (host.folder / "kvstore.part" / "member").mkdir(parents=True)
    assert host.start() is Phase.ELECTING
    assert not (host.folder / "kvstore.part").exists()


@pytest.mark.parametrize("phase", [Phase.FOLLOWING, Phase.ELECTING, Phase.SERVING])
def test_etcds_files_are_needed_until_the_takeover_is_finished(host, phase):
    host.reach(phase)
    shutil.rmtree(host.folder / "member")
    if phase is Phase.SERVING:
        asyncio.run(host._run(has_leader=False))
    else:
        with pytest.raises(MemberFailed, match="is not finished"):
            asyncio.run(host._run(has_leader=False))


@pytest.mark.parametrize("phase", [Phase.FOLLOWING, Phase.ELECTING, Phase.SERVING])
def test_other_transitions_are_refused(host, phase):
    host.reach(phase)
    for target in set(Phase) - TRANSITIONS[phase]:
        with pytest.raises(AssertionError, match="cannot move"):
            take_over.advance(str(host.folder / "kvstore"), take_over.load_record(str(host.folder)), target)
    assert host.phase is phase


def test_an_entry_that_another_leader_replaced_is_never_committed(host):
    host.append_to_etcd_log(put(4, 1, b"lost"), put(4, 2), put(5, 2), put(6, 2), HardState(term=2, commit=5))
    host.start()
    assert host.driver.committed == [(4, 2, b"4"), (5, 2, b"5")]
    # Entry 6 stays in the log, and the next election decides whether it is committed.
    assert (host.driver.node.last_index, host.driver.node.term) == (6, 3)


def test_a_replaced_membership_change_is_forgotten(host):
    host.append_to_etcd_log(change(4, ADD, 5, peerURLs=["a"]))
    host.reach(Phase.FOLLOWING)
    replacement = change(5, ADD, 6, peerURLs=["a"])
    replacement.term = 2
    host.append_to_etcd_log(put(4, 2), replacement)
    host.start()
    assert host.driver.node.conf.voters == (6, 7, 8, 9)


DISCONTINUITIES = {
    "gap": [put(7, 2), HardState(term=2, commit=7)],
    "snapshot in place of the tail": [SnapshotMark(index=4, term=2), HardState(term=2, commit=4)],
    "forced new cluster": [put(4, 1, b"rewritten"), HardState(term=1, commit=4)],
}


@pytest.mark.parametrize("etcd_runs", [True, False])
@pytest.mark.parametrize("records", DISCONTINUITIES.values(), ids=DISCONTINUITIES)
def test_a_copy_that_etcds_log_does_not_continue_is_discarded(host, records, etcd_runs):
    host.append_to_etcd_log(put(4, 1, b"never committed"))
    host.reach(Phase.FOLLOWING)
    host.append_to_etcd_log(*records)
    with pytest.raises(MemberFailed, match="newer snapshot" if etcd_runs else "start etcd"):
        host.start(etcd_runs=etcd_runs)
    assert (host.phase, host.driver.committed) == (Phase.ABSENT, [])


def test_the_copy_starts_over_if_the_stopped_etcd_has_a_newer_database(host):
    host.reach(Phase.FOLLOWING)
    host.append_to_etcd_log(SnapshotMark(index=9, term=2), HardState(term=2, commit=9))
    database(host.folder, applied=9, conf={"voters": MEMBERS})
    with pytest.raises(RestartRequested):
        asyncio.run(host._run(has_leader=False))
    assert host.phase is Phase.ABSENT
