"""The state machine as a whole: durability, backlog, sizes, snapshots, hashes."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from random import Random

import pytest

from kvstore.errors import Compacted, FutureRevision
from kvstore.member.commands import FEATURE_VERSION, Kind, UnknownState
from kvstore.member.state.encoding.records import META
from kvstore.member.state.machine import SEAL_RECORDS
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import lock_folder, open_environment
from kvstore.member.state.storage.snapshot import BadSnapshot, install, read_feature_version
from kvstore.member.state.storage.tables import FEATURE_VERSION_KEY, ID
from kvstore.member.state.storage.write_buffer import FLUSH_AFTER_S, URGENT_FLUSH_AFTER_S
from kvstore.pb.quota_pb2 import QuotaSetRequest
from tests.unit.state.harness import Replica, hash_kv


@pytest.mark.parametrize("wanted_by", ["nobody", "a listing of much unflushed data", "a compaction"])
def test_memtable_is_flushed_by_size_or_age(tmp_path, wanted_by):
    clock = [10.0]
    replica = Replica(str(tmp_path), now=lambda: clock[0])
    replica.put(b"k", bytes(1 << 20))
    if wanted_by.startswith("a listing"):
        replica.range(b"a", b"z")
    elif wanted_by == "a compaction":
        replica.machine._compaction.set_target(replica.machine.revision)
    wait_s = FLUSH_AFTER_S if wanted_by == "nobody" else URGENT_FLUSH_AFTER_S
    replica.machine.turn()
    clock[0] += 0.9 * wait_s
    replica.machine.turn()
    assert (replica.machine.durable_index, replica.machine.storage.write_buffer.record_count) == (0, 1)
    clock[0] += 0.2 * wait_s
    replica.machine.turn()
    assert replica.machine.durable_index == 1
    assert (replica.machine.storage.write_buffer.record_count, replica.machine.flushes.backlog_bytes) == (
        0,
        0,
    )


@pytest.mark.slow
def test_a_large_backlog_is_split(replica):
    count = SEAL_RECORDS + 10
    for number in range(count):
        replica.put(b"k%05d" % number)
    assert replica.machine.storage.write_buffer.record_count == count
    assert replica.range(b"\0", b"\0", count_only=True).count == count
    replica.machine.turn()
    assert replica.machine.durable_index == SEAL_RECORDS
    assert replica.range(b"k00000", b"k00003").count == 3
    replica.machine.flush()
    assert replica.machine.durable_index == count
    assert replica.range(b"\0", b"\0", count_only=True).count == count


def test_hashes(replica):
    for number in range(10):
        replica.put(b"k%d" % (number % 3), b"%d" % number)
    at_five = hash_kv(replica.machine, 5)
    assert at_five[1:] == (0, 5)
    replica.put(b"k")
    assert hash_kv(replica.machine, 5) == at_five
    assert hash_kv(replica.machine, 0) == hash_kv(replica.machine, 12) != at_five
    with pytest.raises(FutureRevision):
        hash_kv(replica.machine, 13)
    assert hash_kv(replica.machine, -1) == hash_kv(replica.machine, 0)
    replica.compact(6)
    with pytest.raises(Compacted):
        hash_kv(replica.machine, 5)
    assert hash_kv(replica.machine, 6)[1:] == (6, 6)


@pytest.mark.parametrize("backend", ["sync", "lmdb"])
def test_snapshot_has_the_state_at_its_index(tmp_path, backend):
    (tmp_path / "b").mkdir()
    replica = Replica(str(tmp_path / "a"), backend)
    replica.grant(5)
    replica.put(b"k", b"1", lease=5)
    replica.machine.flush()
    expected_hash = hash_kv(replica.machine)
    replica.put(b"later")
    copy = str(tmp_path / "copy")
    assert replica.machine.database.snapshot_to(copy) == (2, 1, 2)
    install(str(tmp_path / "b"), copy)
    other = Replica(str(tmp_path / "b"), backend)
    assert (other.machine.applied_index, hash_kv(other.machine)) == (2, expected_hash)
    assert other.machine.lessor.keys(5) == [b"k"]
    other.log = [b"", b""]
    other.put(b"later")
    assert hash_kv(other.machine) == hash_kv(replica.machine)
    other.machine.flush_and_close()
    replica.machine.flush_and_close()


@pytest.mark.parametrize("first", ["opening", "installing"])
def test_a_database_is_not_replaced_while_another_process_opens_it(replica, tmp_path, first):
    copy, folder = str(tmp_path / "copy"), str(replica.directory)
    replica.machine.database.snapshot_to(copy)
    replica.machine.flush_and_close()
    lock = lock_folder(folder, exclusive=first == "installing")
    with ThreadPoolExecutor() as threads:
        if first == "opening":
            second = threads.submit(install, folder, copy)
        else:
            path = f"{folder}/{DATABASE}"
            second = threads.submit(
                lambda: open_environment(path, map_bytes=1 << 20, sync=False, read_only=True).close()
            )
        has_waited = not wait([second], timeout=0.3).done
        os.close(lock)
        second.result(timeout=20)
    assert has_waited


def test_snapshot_names_the_feature_version_it_needs(replica, tmp_path):
    """Otherwise an older member would install the snapshot, ignore what it does not know, and differ from the
    others."""
    copies = [str(tmp_path / name) for name in ("plain", "quota", "newer")]
    replica.put(b"k", b"1")
    replica.machine.flush()
    replica.machine.database.snapshot_to(copies[0])
    replica.do(Kind.QUOTA_SET, QuotaSetRequest(prefix=b"k", keys_max=9))
    replica.machine.flush()
    replica.machine.database.snapshot_to(copies[1])
    assert [read_feature_version(path) for path in copies[:2]] == [0, 1]
    replica.machine.storage.write_buffer.active_memtable.operations[META, FEATURE_VERSION_KEY] = ID.pack(
        FEATURE_VERSION + 1
    )
    replica.put(b"k", b"2")
    replica.machine.flush()
    replica.machine.database.snapshot_to(copies[2])
    replica.machine.flush_and_close()
    other = Replica(str(tmp_path / "other"))
    other.put(b"mine")
    other.machine.flush()
    text = f"holds data of feature version {FEATURE_VERSION + 1}, which kvstore .* Start this member with the version"
    with pytest.raises(UnknownState, match=text):
        other.machine.switch_to(other.machine.database.open_snapshot(copies[2]))()
    assert other.values() == {b"mine": b""}
    other.machine.abandon()
    assert Replica(str(tmp_path / "other")).values() == {b"mine": b""}, "the database was not replaced"
    with pytest.raises(UnknownState, match=text):
        Replica(str(tmp_path))


def test_invalid_snapshot_is_not_installed(replica, tmp_path):
    replica.put(b"k", b"1")
    replica.machine.flush_and_close()
    (tmp_path / "wrong").write_bytes(b"x" * 20_000)
    with pytest.raises(BadSnapshot):
        install(str(tmp_path), str(tmp_path / "wrong"))
    assert Replica(str(tmp_path)).values() == {b"k": b"1"}


def test_members_flush_the_same_changes_at_different_times(tmp_path):
    def flush_steps(seed):
        now, steps = 0.0, set()
        replica = Replica(str(tmp_path / str(seed)), now=lambda: now, uniform=Random(seed).uniform)
        for step in range(400):
            now = step / 10
            replica.put(b"k")
            replica.turns()
            if replica.machine.durable_index == replica.machine.applied_index:
                steps.add(step)
        return steps

    first, second = flush_steps(1), flush_steps(2)
    assert len(first) >= 7 and len(first & second) <= 2
