"""A bulk load writes the same tables as committing the versions one by one, whatever the size of its batches."""

import os
import random
import re
import signal
from pathlib import Path

import pytest

from kvstore.backup.bulk_load import plan, workers
from kvstore.backup.restore import RestoreFailed, restore
from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import BRANCH, HEADER, PAGE_BYTES
from kvstore.member.state.encoding.large_records import whole_entries
from kvstore.member.state.encoding.long_keys import TREE_VERSION
from kvstore.member.state.encoding.records import CHECKS, HISTORY, LEASE_KEYS, SHORT_MAX
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import open_environment, open_tables
from kvstore.pb.mvccpb_pb2 import KeyValue
from tests.support.depth import scaled
from tests.unit.backup.round_trip import UNCHANGED, etcd_file, export, restore_file, settings_for, version
from tests.unit.state.harness import MAP_BYTES, Replica, hash_kv, newest_entries

LEASES = (1, 0x30, 1 << 62)


@pytest.fixture
def children(monkeypatch):
    """Makes batches small, and returns the worker processes that are started."""
    processes, start = [], workers.ChildProcess

    def record(*arguments, **options):
        processes.append(start(*arguments, **options))
        return processes[-1]

    monkeypatch.setattr(plan, "BATCH_BYTES", 16 << 10)
    monkeypatch.setattr(plan, "_worker_count", lambda size: 2)
    monkeypatch.setattr(workers, "ChildProcess", record)
    yield processes
    assert processes
    assert all(child.popen.poll() is not None for child in processes)


def write_history(replica, rng):
    """Writes tombstones, hundreds of versions of one key, keys around the length limit of LMDB, leases and large
    values."""
    keys = [rng.randbytes(rng.choice((1, 2, 9, 127, 128))) for _ in range(150)]
    for stem in (b"l" * (SHORT_MAX - 1), b"m" * (SHORT_MAX - 1)):
        keys += [stem + end for end in (b"", b"\0", b"\0\0", b"\0a", b"a", b"a\0", b"ab", b"a" * 3000)]
    keys += [b"n" * size + b"%d" % number for size in (600, 2_500) for number in range(30)]
    keys.append(b"o" * 600)
    for lease in LEASES:
        replica.grant(lease)
    for _ in range(700):
        key = b"hot" if rng.random() < 0.3 else rng.choice(keys)
        if rng.random() < 0.1:
            replica.delete(key, rng.choice((b"", b"", bytes([min(255, key[0] + 9)]))))
        else:
            size = rng.choices((0, 9, 300, 5_000, 70_000), (5, 50, 30, 5, 1))[0]
            replica.put(key, rng.randbytes(size), rng.choice((0, 0, *LEASES)))


def rows(directory):
    """Returns the tables that a bulk load writes, and verifies the checksums of all tables. Split records are
    joined, because a member splits large records and a bulk load does not."""
    env = open_environment(str(Path(directory) / DATABASE), map_bytes=MAP_BYTES, sync=False)
    with env:
        tables = open_tables(env, create=False)
        with env.begin() as txn:
            history, checks, attachments = (
                list(whole_entries(txn, tables, number)) for number in (HISTORY, CHECKS, LEASE_KEYS)
            )
            entries = [history, checks, list(newest_entries(txn, tables)), attachments]
        open_tables(env, create=True)
    return entries


def assert_same_after_restore(tmp_path, seed):
    (tmp_path / "original").mkdir()
    replica = Replica(str(tmp_path / "original"))
    write_history(replica, random.Random(seed))
    snapshot = export(replica, tmp_path / "x.db")
    expected = hash_kv(replica.machine), replica.machine.keyspace.key_count
    replica.machine.flush_and_close()
    progress_reports = []
    result = restore(
        str(snapshot), settings_for(tmp_path / "to"), UNCHANGED, lambda *step: progress_reports.append(step)
    )
    tables = rows(replica.directory)
    assert rows(tmp_path / "to" / "member" / "db") == tables
    assert (result.loaded.versions, result.loaded.attached) == (len(tables[0]), len(tables[3]))
    restored = Replica(str(tmp_path / "to" / "member" / "db"))
    assert (hash_kv(restored.machine), result.loaded.keys) == expected
    assert restored.machine.feature_version == TREE_VERSION
    assert len(restored.values()) == result.loaded.keys
    assert not restored.machine.storage.reader.long_keys.has_read_shared_bucket
    restored.machine.abandon()
    fractions = [done / total for step, done, total in progress_reports if step == "load"]
    assert fractions == sorted(fractions)
    assert fractions[-1] == 1


@pytest.mark.parametrize("seed", range(scaled(4)))
def test_generated_history_in_one_process(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(plan, "BATCH_BYTES", (1, 8 << 10, 200 << 10, 8 << 20)[seed % 4])
    monkeypatch.setattr(plan, "_worker_count", lambda size: 0)
    assert_same_after_restore(tmp_path, seed)


def test_generated_history_in_worker_processes(tmp_path, children):
    assert_same_after_restore(tmp_path, -1)


def test_long_keys_without_a_common_prefix_need_no_feature_version(tmp_path):
    source = etcd_file(
        tmp_path / "x.db", version(2, b"a" * 600), version(3, b"b" * 600), version(4, b"b" * 600)
    )
    machine = restore_file(source, tmp_path / "to")[1]
    assert (machine.feature_version, machine.keyspace.key_count) == (0, 2)
    machine.abandon()


def test_key_that_is_not_the_first_field_of_its_record_is_moved_to_the_front(tmp_path):
    revision, canonical = version(2, b"a")
    reordered = canonical.removeprefix(KeyValue(key=b"a").SerializeToString()) + b"\x0a\x01a"
    for name, value in (("one", canonical), ("other", reordered)):
        restore_file(etcd_file(tmp_path / "x.db", (revision, value)), tmp_path / name)[1].abandon()
    assert rows(tmp_path / "one" / "member" / "db") == rows(tmp_path / "other" / "member" / "db")


def many_versions(path, *extra_versions):
    return etcd_file(path, *(version(main, b"%d" % main) for main in range(2, 2_000)), *extra_versions)


def assert_fails(source, text, progress=lambda *step: None):
    with pytest.raises(RestoreFailed, match=text):
        restore(str(source), settings_for(source.parent / "to"), UNCHANGED, progress)
    assert os.listdir(source.parent) == [source.name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "text"), [(b"\xff\xff", "cannot parse a message"), (version(2, b"a")[1], "is stored at 9000")]
)
def test_corruption_that_a_worker_finds_is_reported(tmp_path, children, value, text):
    assert_fails(many_versions(tmp_path / "x.db", (schema.encode_revision(9000, 0), value)), text)


def test_leaf_that_two_batches_share_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(plan, "BATCH_BYTES", 1)
    monkeypatch.setattr(plan, "_worker_count", lambda size: 0)
    path = many_versions(tmp_path / "x.db")
    data = bytearray(path.read_bytes())
    offset = next(
        offset for offset in range(0, len(data), PAGE_BYTES) if HEADER.unpack_from(data, offset)[1] == BRANCH
    )
    # makes the second child pointer equal the first
    data[offset + 40 : offset + 48] = data[offset + 24 : offset + 32]
    path.write_bytes(data)
    assert_fails(path, "do not ascend")


def test_killed_worker_fails_the_restore(tmp_path, children):
    def kill(step, done, total):
        if step == "load" and done > total / 2:
            children[0].popen.send_signal(signal.SIGKILL)

    assert_fails(
        many_versions(tmp_path / "x.db"), re.escape("killed by signal 9: is there enough memory?"), kill
    )


def test_file_that_changes_after_its_validation_is_rejected(tmp_path):
    path = many_versions(tmp_path / "x.db")
    os.utime(path, (0, 0))

    def overwrite(step, done, total):
        if step == "load":
            with path.open("r+b") as file:
                file.write(path.read_bytes().replace(b"\x2a\x01v", b"\x2a\x01w"))

    assert_fails(path, "modified while it was read", overwrite)
