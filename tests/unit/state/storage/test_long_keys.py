"""Data format 3 stores keys that share their first 500 bytes in trees instead of buckets.

The invariant: clients and other members cannot tell the formats apart, at any point of a conversion.
"""

import random
import tracemalloc
from contextlib import closing, contextmanager

import pytest

from kvstore.member.commands import Kind
from kvstore.member.state.encoding.checksums import Damaged, load_sums, sum_of_keys
from kvstore.member.state.encoding.long_keys import PART_BYTES, TREE_VERSION, leaf_of, path_of
from kvstore.member.state.encoding.records import (
    HISTORY,
    KEYS,
    LEASE_KEYS,
    LONG_KEYS,
    SHORT_MAX,
    is_bucket,
    is_shared,
    place_of,
)
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.storage import long_key_writes
from kvstore.member.state.storage.process import open_environment, open_tables
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.repack_process import repack
from kvstore.member.state.storage.salvage import salvage
from kvstore.member.state.storage.snapshot import install, read_feature_version
from kvstore.member.state.storage.tables import comparable_sums
from kvstore.member.state.storage.write_buffer import WriteBuffer
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.depth import scaled
from tests.unit.state.harness import (
    MAP_BYTES,
    Model,
    hash_kv,
    member_at,
    put,
    read_page,
    replica_at,
    scan,
    tiny,
)

PREFIX = b"p" * 600
VALUES = {b"p" * size + b"%02d" % number: b"v%d" % number for size in (600, 1_000) for number in range(20)}
VALUES |= {b"a": b"short", b"q" * 600: b"alone", b"z": b"short"}


def stored_rows(replica, table):
    replica.machine.flush()
    return list(replica.machine.storage.reader.table(table))


def shared_bucket_count(replica):
    return sum(is_bucket(db_key) and is_shared(stored) for db_key, stored in stored_rows(replica, KEYS))


def upgrade(replica):
    replica.do(Kind.MEMBER_PUBLISH, member_at(TREE_VERSION))


def filled(directory, level, **options):
    replica = replica_at(directory, level, **options)
    replica.grant(7)
    replica.txn(pb.TxnRequest(success=[put(key, value, lease=7) for key, value in VALUES.items()]))
    replica.machine.flush()
    return replica


def generated_keys(rng):
    """Returns keys that end around the boundaries of the parts, and that differ in bytes such as a branch's mark."""
    sizes = [SHORT_MAX + parts * PART_BYTES + offset for parts in range(3) for offset in (-1, 0, 1)]
    ends = (b"", b"\0", b"\0\0", b"\1", b"\xff", b"a" * PART_BYTES)
    keys = [byte * size + end for byte in (b"\0", b"k", b"\xff") for size in sizes for end in ends]
    return [*rng.sample(keys, 50), b"a", b"l"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(4)))
def test_buckets_trees_and_conversions_match_the_model(tmp_path, seed):
    rng, model = random.Random(seed), Model()
    keys, upgrade_step = generated_keys(rng), rng.randrange(20, 100)
    old, new, upgraded = replicas = [
        replica_at(tmp_path / "old", TREE_VERSION - 1),
        replica_at(tmp_path / "new", TREE_VERSION, budget=tiny(3)),
        replica_at(tmp_path / "upgraded", TREE_VERSION - 1),
    ]
    for step in range(150):
        if step == upgrade_step:
            upgrade(upgraded)
        kind, (start, end) = rng.random(), sorted(rng.sample(keys, 2))
        if kind < 0.5:
            puts = {key: (rng.randbytes(rng.choice((0, 9, 5_000))), 0) for key in rng.sample(keys, 4)}
            model.write(puts, [])
            for replica in replicas:
                replica.txn(pb.TxnRequest(success=[put(key, value) for key, (value, _) in puts.items()]))
        elif kind < 0.7:
            model.write({}, [kv.key for kv in model.within(start, end)])
            for replica in replicas:
                replica.delete(start, end)
        elif kind < 0.9 and model.revision > model.compacted:
            model.compacted = model.revision
            for replica in replicas:
                replica.compact(model.revision)
        revision, limit = rng.randint(max(1, model.compacted), model.revision), rng.choice((1, 3, 99))
        start, end = sorted(rng.sample(keys, 2))
        expected = model.within(start, end, revision)
        for replica in replicas:
            if rng.random() < 0.05:
                replica.reopen(crash=True)  # verifies the whole database
            if rng.random() < 0.7:
                replica.turns()
            response = replica.range(start, end, revision=revision, limit=limit)
            assert (list(response.kvs), response.count) == (expected[:limit], len(expected))
            assert list(replica.range(start).kvs) == model.within(start, b"")
    for replica in replicas:
        assert list(replica.range(b"\0", b"\0").kvs) == model.within(b"\0", b"\0")
        replica.machine.flush()
    assert (
        len({(hash_kv(each.machine), comparable_sums(each.machine.storage.reader)) for each in replicas}) == 1
    )
    assert not stored_rows(old, LONG_KEYS)
    for replica in (new, upgraded):
        assert replica.machine.feature_version == TREE_VERSION and not shared_bucket_count(replica)
    for replica in replicas:
        replica.delete(b"\0", b"\0")
        replica.compact(replica.put(b"last"))
        replica.turns()
        assert [db_key for db_key, _ in stored_rows(replica, KEYS)] == [b"last"]
        assert not stored_rows(replica, LONG_KEYS)


def test_long_keys_without_a_common_prefix_keep_the_format(tmp_path):
    replica = replica_at(tmp_path, TREE_VERSION)
    for value in (b"first", b"second"):
        replica.txn(pb.TxnRequest(success=[put(b"%d" % number + PREFIX, value) for number in range(5)]))
        replica.turns()
        assert list(replica.values().values()) == [value] * 5
    assert not stored_rows(replica, LONG_KEYS) and replica.machine.feature_version == 0


def test_format_does_not_change_before_the_last_member_is_upgraded(tmp_path):
    replica = filled(tmp_path, TREE_VERSION - 1)
    assert replica.values() == VALUES
    replica.turns()
    assert not stored_rows(replica, LONG_KEYS) and replica.machine.feature_version < TREE_VERSION


def test_a_read_converts_the_buckets_after_the_upgrade(tmp_path):
    replica = filled(tmp_path / "member", TREE_VERSION - 1)
    upgrade(replica)
    replica.reopen(crash=False)
    assert shared_bucket_count(replica) == 1
    assert replica.range(PREFIX + b"07").kvs[0].value == b"v7"
    replica.turns()
    assert not shared_bucket_count(replica) and replica.values() == VALUES
    replica.machine.database.snapshot_to(str(tmp_path / "snapshot"))
    assert read_feature_version(str(tmp_path / "snapshot")) == TREE_VERSION


def replace_database(replica, rewrite):
    """Replaces the database with the copy that rewrite(database, copy) makes, and reopens the replica."""
    replica.machine.abandon()
    copy = replica.machine.database.path + ".copy"
    rewrite(replica.machine.database.path, copy)
    install(replica.directory, copy)
    replica.reopen(crash=True)


def salvage_all(database, copy):
    assert not salvage(database, copy, may_lose=False)


class Killed(Exception):
    """Stands for the death of the storage process."""


@pytest.mark.parametrize("rewrite", [None, repack, salvage_all])
def test_conversion_survives_a_kill_before_each_of_its_commits(tmp_path, monkeypatch, rewrite):
    monkeypatch.setattr(long_key_writes, "CONVERSION_BYTES", 8_000)
    store_sums, kill_count = long_key_writes.store_sums, 0
    while True:
        replica, commits = filled(tmp_path / str(kill_count), TREE_VERSION - 1), iter(range(kill_count))

        def store_or_die(*arguments, commits=commits):
            if next(commits, None) is None:
                raise Killed
            store_sums(*arguments)

        sums = comparable_sums(replica.machine.storage.reader)
        upgrade(replica)
        replica.put(PREFIX + b"00", b"changed")
        with monkeypatch.context() as patch:
            patch.setattr(long_key_writes, "store_sums", store_or_die)
            try:
                replica.machine.flush()
                break
            except Killed:
                kill_count += 1
        if rewrite is None:
            replica.reopen(crash=True)
        else:
            replace_database(replica, rewrite)
        assert comparable_sums(replica.machine.storage.reader) == sums
        assert replica.values() == VALUES | {PREFIX + b"00": b"changed"}
        assert not shared_bucket_count(replica)
        replica.reopen(crash=True)
        assert replica.values() == VALUES | {PREFIX + b"00": b"changed"}
    assert kill_count >= 4


@pytest.mark.parametrize("command", ["put", "revoke"])
def test_first_write_after_the_upgrade_does_not_copy_the_bucket(tmp_path, command):
    """The lease has too many keys for one step, so its deletion is stored in several frames."""
    replica, count, value = replica_at(tmp_path, TREE_VERSION - 1, budget=tiny(3)), 100, bytes(100_000)
    replica.grant(7)
    replica.txn(
        pb.TxnRequest(success=[put(PREFIX + b"%d" % number, value, lease=7) for number in range(count)])
    )
    assert shared_bucket_count(replica) == 1
    upgrade(replica)
    tracemalloc.start()
    try:
        replica.reopen(crash=True)
        if command == "put":
            replica.put(PREFIX)
        else:
            replica.revoke(7)
        replica.machine.flush()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < count * len(value) / 2
    assert not shared_bucket_count(replica)


@contextmanager
def opened(replica):
    replica.machine.abandon()
    with closing(open_environment(replica.machine.database.path, map_bytes=MAP_BYTES, sync=False)) as env:
        yield env, open_tables(env, create=False)


def test_a_release_without_trees_finds_the_checksums_intact(tmp_path):
    """That release then reports the feature version. Otherwise it would treat the database as corrupt."""
    with opened(filled(tmp_path, TREE_VERSION)) as (env, tables), env.begin() as txn:
        assert txn.stat(tables[LONG_KEYS])["entries"]
        assert sum_of_keys(list(txn.cursor(tables[KEYS]))) == (load_sums(txn, tables)[KEYS], 0)


def flipped(data, at):
    return data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]


DEEP_KEY = b"p" * 1_000 + b"07"
CORRUPTIONS = {
    "value": (LONG_KEYS, leaf_of(DEEP_KEY), lambda key, value: (key, flipped(value, len(value) - 9))),
    "empty leaf": (LONG_KEYS, leaf_of(DEEP_KEY), lambda key, value: (key, b"")),
    "part of a leaf": (LONG_KEYS, leaf_of(DEEP_KEY), lambda key, value: (key + b"\0", value)),
    "part of a branch": (LONG_KEYS, path_of(DEEP_KEY)[0], lambda key, value: (flipped(key, 99), value)),
    "place of the root": (KEYS, place_of(DEEP_KEY), lambda key, value: (flipped(key, 99), value)),
}
"""For each corruption: the table, the LMDB key of an entry, and a function that returns the corrupt entry."""


@pytest.mark.parametrize("corruption", CORRUPTIONS)
def test_corrupt_tree_is_not_served_and_is_rebuilt(tmp_path, corruption):
    replica, (table, db_key, change) = filled(tmp_path, TREE_VERSION), CORRUPTIONS[corruption]
    expected = hash_kv(replica.machine), comparable_sums(replica.machine.storage.reader)
    with opened(replica) as (env, tables):
        with env.begin(write=True) as txn:
            txn.put(*change(db_key, txn.pop(db_key, db=tables[table])), db=tables[table])
        with closing(Reader(env, tables)) as reader:
            keyspace = Keyspace(reader, WriteBuffer(), revision=2, compact_revision=0)
            with pytest.raises(Damaged):
                scan(keyspace, b"a", b"z")
            with pytest.raises(Damaged):
                read_page(keyspace, b"a", b"z")
            if corruption != "part of a branch":  # a lookup goes straight to the leaf
                with pytest.raises(Damaged):
                    keyspace.get(DEEP_KEY)
    with pytest.raises(Damaged):
        replica.reopen(crash=True)
    replace_database(replica, salvage_all)
    assert (hash_kv(replica.machine), comparable_sums(replica.machine.storage.reader)) == expected
    assert replica.values() == VALUES and not shared_bucket_count(replica)


@pytest.mark.parametrize("table", [HISTORY, LEASE_KEYS, LONG_KEYS])
def test_lost_table_is_rebuilt_from_the_others(tmp_path, table):
    replica = filled(tmp_path, TREE_VERSION)
    expected = stored_rows(replica, table)
    with opened(replica) as (env, tables), env.begin(write=True) as txn:
        txn.drop(tables[table], delete=table == LONG_KEYS)
    replace_database(replica, salvage_all)
    assert stored_rows(replica, table) == expected


def test_corrupt_bucket_is_not_converted(tmp_path):
    replica = filled(tmp_path, TREE_VERSION - 1)
    with opened(replica) as (env, tables):
        with env.begin(write=True) as txn:
            bucket = txn.get(place_of(PREFIX), db=tables[KEYS])
            txn.put(place_of(PREFIX), flipped(bucket, len(bucket) - 9), db=tables[KEYS])
        with pytest.raises(Damaged, match="bucket of long keys"):
            long_key_writes.convert_buckets(env, tables)
