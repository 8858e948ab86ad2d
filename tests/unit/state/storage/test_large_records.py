"""Data format 2 stores large records once. Clients and other members cannot tell it from format 1.

A large record is split into a head and a body, and the body is stored in the table BODIES. `level` is the feature
version of a member.
"""

import os
import random
from contextlib import closing

import pytest

from kvstore.member.commands import Kind
from kvstore.member.snapshot.export_etcd import History
from kvstore.member.state.encoding.checksums import Damaged, with_check
from kvstore.member.state.encoding.key_ranges import Bounds
from kvstore.member.state.encoding.large_records import SPLIT_VERSION
from kvstore.member.state.encoding.records import BODIES, HISTORY, KEYS, TABLES
from kvstore.member.state.storage.process import open_environment, open_tables
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.repack_process import repack
from kvstore.member.state.storage.salvage import corrected, salvage
from kvstore.member.state.storage.snapshot import install
from kvstore.member.state.storage.tables import comparable_sums
from kvstore.member.state.storage.verification import check_database
from tests.unit.state.harness import MAP_BYTES, hash_kv, member_at, replica_at

VALUE = random.Random(0).randbytes(5_000)


@pytest.fixture
def new_replica(tmp_path):
    """Creates replicas whose cluster has one member with the given feature version."""
    replicas = []

    def new(level):
        replicas.append(replica_at(tmp_path / str(len(replicas)), level))
        return replicas[-1]

    yield new
    for replica in replicas:
        replica.machine.abandon()


def body_count(replica):
    return len(list(replica.machine.storage.reader.table(BODIES)))


def visible_state(replica):
    """Returns everything that clients, watchers, other members and snapshots can see."""
    machine = replica.machine
    replica.turns()
    machine.flush()
    reader, oldest = machine.storage.reader, max(1, machine.compact_revision)
    history, everything = History(reader), replica.range(b"\0", b"\0")
    keys = [kv.key for kv in everything.kvs]
    return {
        "ranges": [
            replica.range(b"\0", b"\0", revision=at) for at in (oldest, (oldest + machine.revision) // 2, 0)
        ],
        "short keys": replica.range(b"k", b"l", limit=7),
        "gets": [replica.range(key) for key in keys],
        "batch": reader.latest_of(keys),
        "count": replica.range(b"\0", b"\0", count_only=True, revision=oldest).count,
        "history": list(reader.history(b"")),
        "export": (list(history.items()), history.leaf_sizes),
        "hashes": (hash_kv(machine), comparable_sums(reader)),
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_both_formats_hold_the_same_state(new_replica, seed):
    rng, replicas = random.Random(seed), [new_replica(SPLIT_VERSION - 1), new_replica(SPLIT_VERSION)]
    keys = [prefix + b"%d" % n for prefix in (b"k", b"m" * 200, b"n" * 499, b"o" * 500) for n in range(4)]
    for replica in replicas:
        replica.grant(1)
    for step in range(1, 161):
        key, kind = rng.choice(keys), rng.random()
        # The sizes surround the threshold, a page boundary and the largest head.
        value = rng.randbytes(rng.choice([0, 1_400, 1_800, 4_000, 4_950, 20_400]) + rng.randrange(250))
        for replica in replicas:
            machine = replica.machine
            if kind < 0.75:
                replica.put(key, value, lease=int(kind < 0.2))
            elif kind < 0.85:
                replica.delete(key, key[:1] + b"~" if kind > 0.83 else b"")
            elif kind < 0.9 and machine.revision - 4 > machine.compact_revision:
                replica.compact(machine.revision - 4)
            elif kind < 0.97:
                machine.flush()
            else:
                replica.reopen(crash=True)  # verifies the whole database
        if step % 40 == 0:
            assert visible_state(replicas[0]) == visible_state(replicas[1])
    assert body_count(replicas[0]) == 0 < body_count(replicas[1])
    format_2_replica = replicas[1]
    format_2_replica.delete(b"\0", b"\0")
    format_2_replica.compact(format_2_replica.put(b"small"))
    visible_state(format_2_replica)
    format_2_replica.reopen(crash=True)
    assert body_count(format_2_replica) == 0


def test_format_changes_with_the_first_large_value_after_the_last_upgrade(new_replica):
    replica = new_replica(SPLIT_VERSION - 1)
    replica.put(b"before", VALUE)
    replica.machine.flush()
    replica.do(Kind.MEMBER_PUBLISH, member_at(SPLIT_VERSION))
    replica.put(b"small", bytes(1_000))
    replica.machine.flush()
    assert replica.machine.feature_version < SPLIT_VERSION and body_count(replica) == 0
    replica.put(b"after", VALUE)
    replica.reopen(crash=False)
    assert (replica.machine.feature_version, body_count(replica)) == (SPLIT_VERSION, 1)


@pytest.mark.parametrize(("level", "bodies"), [(SPLIT_VERSION - 1, 0), (SPLIT_VERSION, 3)])
def test_defragmentation_splits_older_records_only_in_format_2(new_replica, level, bodies):
    replica = new_replica(SPLIT_VERSION - 1)
    for _ in range(2):
        replica.put(b"before", VALUE)
    replica.machine.flush()
    replica.do(Kind.MEMBER_PUBLISH, member_at(level))
    replica.put(b"after", VALUE)
    before, copy = visible_state(replica), replica.machine.database.path + ".copy"
    replica.machine.abandon()
    repack(replica.machine.database.path, copy)
    install(replica.directory, copy)
    replica.reopen(crash=True)
    assert (visible_state(replica), body_count(replica)) == (before, bodies)


@pytest.mark.parametrize("size", [3_000, 4_100, 5_000, 10_000, 100_000])
def test_file_is_not_much_larger_than_the_data(new_replica, size):
    replica, count = new_replica(SPLIT_VERSION), 4_000_000 // size
    for number in range(count):
        replica.put(b"/registry/pods/%08d" % number, bytes(size))
    replica.machine.flush()
    assert os.path.getsize(replica.machine.database.path) < 1.6 * count * size
    assert replica.machine.space.db_size_in_use > count * size
    assert replica.machine.keyspace.has_more_than(Bounds(count + 1, 3_000_000), b"/", None)


def test_database_without_the_table_of_bodies_can_be_read_without_writing(new_replica):
    """Offline commands open the data directories of earlier releases in this way."""
    replica = new_replica(SPLIT_VERSION - 1)
    replica.put(b"k", VALUE)
    replica.machine.flush_and_close()
    with closing(open_environment(replica.machine.database.path, map_bytes=MAP_BYTES, sync=False)) as env:
        table = env.open_db(TABLES[BODIES])
        with env.begin(write=True) as txn:
            txn.drop(table)
    with closing(
        open_environment(replica.machine.database.path, map_bytes=MAP_BYTES, sync=False, read_only=True)
    ) as env:
        tables = open_tables(env, create=False)
        check_database(env, tables)
        with closing(Reader(env, tables)) as reader:
            assert reader.latest(b"k").endswith(VALUE) and reader.sizes().used > len(VALUE)
    assert not salvage(replica.machine.database.path, replica.machine.database.path + ".new", may_lose=False)


def flipped(value, at):
    return value[:at] + bytes((value[at] ^ 0x80,)) + value[at:][1:]


def corrupt(replica, number, change):
    """Stores one large value, and replaces its entry in the table `number`.
    If `change` returns None, the entry is deleted."""
    replica.put(b"k", VALUE)
    replica.machine.flush()
    env, table = (
        replica.machine.storage.reader.env,
        open_tables(replica.machine.storage.reader.env, create=False)[number],
    )
    with env.begin(write=True) as txn:
        [(db_key, value)] = txn.cursor(table)
        txn.delete(db_key, db=table)
        if change(value) is not None:
            txn.put(db_key, change(value), db=table)
    replica.machine.storage.reader.renew()


def read_everything(replica):
    replica.values()
    replica.range(b"k")
    hash_kv(replica.machine)


@pytest.mark.parametrize(
    ("number", "at"),
    [
        *((BODIES, at) for at in (0, 2_000, -1)),
        *((KEYS, at) for at in (3, 36, 50, -8, -1)),
        *((HISTORY, at) for at in (24, -1)),
    ],
)
def test_flipped_bit_in_any_part_is_found_and_repaired(new_replica, number, at):
    replica = new_replica(SPLIT_VERSION)
    corrupt(replica, number, lambda value: flipped(value, at))
    with pytest.raises(Damaged):
        read_everything(replica)
    with pytest.raises(Damaged):
        replica.reopen(crash=True)
    assert not salvage(replica.machine.database.path, replica.machine.database.path + ".new", may_lose=False)
    install(replica.directory, replica.machine.database.path + ".new")
    replica.reopen(crash=True)
    assert replica.values() == {b"k": VALUE}


@pytest.mark.parametrize(
    "change", [lambda body: None, lambda body: bytes(512) + body[512:]], ids=["missing", "zeroed"]
)
def test_lost_body_is_reported_and_never_served(new_replica, change):
    replica = new_replica(SPLIT_VERSION)
    corrupt(replica, BODIES, change)
    for read in (replica.values, lambda: replica.range(b"k"), lambda: replica.reopen(crash=True)):
        with pytest.raises(Damaged):
            read()
    with pytest.raises(Damaged, match="lost: history, keys"):
        salvage(replica.machine.database.path, replica.machine.database.path + ".new", may_lose=True)


def test_any_single_byte_is_corrected():
    rng, record = random.Random(1), with_check(VALUE)
    assert corrected(record) == record
    for at in [0, len(record) - 1, *rng.sample(range(len(record)), 30)]:
        corrupt_record = bytearray(record)
        corrupt_record[at] ^= rng.randrange(1, 256)
        assert corrected(bytes(corrupt_record)) == record
