"""No backup contains a value that was deleted or overwritten, and then compacted."""

import random
from types import SimpleNamespace

import pytest

from kvstore.member.archive.process import CorruptDatabase, copy_database
from kvstore.member.snapshot.export_process import save
from kvstore.member.state.encoding.large_records import SPLIT_VERSION
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.snapshot import read_applied
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import MemberRecord
from raft import ConfState, membership
from tests.unit.state.harness import MAP_BYTES, Replica, hash_kv, open_machine

SECRET, LIVE = b"-DELETED-SECRET-", b"-LIVE-VALUE-"


def settle(machine):
    """Completes the compaction."""
    machine.flush()
    while machine.compactor.freed_revision < machine.compact_revision:
        machine.compactor.step(machine.applied_index)
        machine.flush()


def new_database(directory, feature_version, is_compacting):
    """Returns a closed database that has had secrets of all sizes, below short and long keys."""
    replica, rng = Replica(directory), random.Random(0)
    member = MemberRecord(member=Member(ID=1, name="m"), data_id=1, level=feature_version)
    replica.log.append(b"")
    replica.machine.apply_config(1, 1, membership.encode(ConfState((1,))), members=[1], added=[member])
    keys = [b"%d" % number + b"k" * rng.choice([0, 0, 0, 600]) for number in range(90)]
    for key in keys * 2:
        replica.put(key, SECRET * rng.choice([1, 10, 200, 600]))
        replica.put(key + b"/neighbor", LIVE)
    replica.machine.flush()
    for key in keys[:60]:
        replica.delete(key)
    for key in keys[30:]:
        replica.put(key, LIVE * rng.choice([1, 300]))
    replica.machine.flush()
    compact_revision = replica.machine.revision
    replica.put(keys[-1], b"a later version")
    replica.compact(compact_revision)
    replica.machine.flush()
    if not is_compacting:
        settle(replica.machine)
    replica.machine.abandon()
    database = directory / DATABASE
    applied = read_applied(str(database))
    assert (applied.compacted_to < applied.compact_revision) == is_compacting
    assert SECRET in database.read_bytes()
    return database


def archive_base(database, path):
    copy_database(SimpleNamespace(database=str(database), map_bytes=MAP_BYTES, spool=path.parent), str(path))


def snapshot(database, path):
    """Runs the code behind the Snapshot RPC, and behind `kvctl snapshot save` with and without --data-dir."""
    save(str(database), str(path))


def compacted_state(directory):
    machine = open_machine(directory)
    try:
        settle(machine)
        reader = machine.storage.reader
        return hash_kv(machine), list(reader.history_records()), reader.places()
    finally:
        machine.abandon()


@pytest.mark.parametrize("is_compacting", [False, True])
@pytest.mark.parametrize("feature_version", [SPLIT_VERSION - 1, SPLIT_VERSION])
def test_a_backup_has_only_readable_values(tmp_path, feature_version, is_compacting):
    database = new_database(tmp_path / "member", feature_version, is_compacting)
    for back_up in (archive_base, snapshot):
        path = tmp_path / back_up.__name__ / DATABASE
        path.parent.mkdir()
        # The archiver also handles log entries, so its freed memory holds deleted values.
        freed_blocks = [SECRET * (256 + number % 3 * 256) for number in range(2000)]
        del freed_blocks[::2]
        back_up(database, path)
        assert (path.read_bytes().count(SECRET), LIVE in path.read_bytes()) == (0, True), back_up.__name__
    assert compacted_state(tmp_path / "archive_base") == compacted_state(database.parent)


@pytest.mark.parametrize("is_compacting", [False, True])
def test_a_corrupt_database_is_not_archived(tmp_path, is_compacting):
    database = new_database(tmp_path / "member", SPLIT_VERSION, is_compacting)
    database.write_bytes(database.read_bytes().replace(b"a later version", b"a wrong version"))
    with pytest.raises(CorruptDatabase):
        archive_base(database, tmp_path / "base")
