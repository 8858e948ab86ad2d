"""Corruption is detected when the database is opened and when it is read. Releases without checksums can still use
the database.

A check is the checksum at the end of a record. A place is an LMDB key. A bucket is one LMDB entry that holds the
records of several long keys with a common prefix. storage/test_long_keys.py covers trees, which replace such buckets
in data format 3.
"""

import re
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.errors import Compacted
from kvstore.member.state.encoding.checksums import CHECK_SIZE, SUMS_KEY, Damaged, has_check, with_check
from kvstore.member.state.encoding.long_keys import TREE_VERSION
from kvstore.member.state.encoding.records import (
    CHECKS,
    HISTORY,
    KEYS,
    LEASE_KEYS,
    LEASES,
    META,
    REVISION,
    TABLES,
    is_bucket,
    joined,
    place_of,
    records_in,
)
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.storage import verification
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import open_environment, open_tables
from kvstore.member.state.storage.reader import Reader
from kvstore.member.state.storage.salvage import salvage
from kvstore.member.state.storage.snapshot import install
from kvstore.member.state.storage.tables import APPLIED, APPLIED_KEY, attachment, lease_db_key
from kvstore.member.state.storage.write_buffer import WriteBuffer
from tests.unit.state.harness import MAP_BYTES, hash_kv, read_page, replica_at, scan

LONG = b"k" * 600
VALUES = {b"k%d" % number: b"value %d" % number for number in range(200)} | {LONG: b"1", LONG + b"x": b"2"}


@pytest.fixture
def replica(tmp_path):
    """A closed replica, with all its data in LMDB."""
    replica = replica_at(tmp_path, TREE_VERSION - 1)
    replica.grant(7)
    for key, value in VALUES.items():
        replica.put(key, b"old")
        replica.put(key, value, lease=7)
    replica.machine.flush_and_close()
    yield replica
    replica.machine.abandon()


@contextmanager
def write_transaction(replica):
    """Opens the database of a closed replica, and yields a write transaction and the tables."""
    env = open_environment(str(Path(replica.directory) / DATABASE), map_bytes=MAP_BYTES, sync=False)
    tables = [env.open_db(name) for name in TABLES]
    with env.begin(write=True) as txn:
        yield txn, tables
    env.close()


def without_checks(place, stored):
    if is_bucket(place):
        return joined(record[:-CHECK_SIZE] for record in records_in(stored))
    return stored[:-CHECK_SIZE]


def test_each_table_is_checked_when_it_is_opened(replica):
    for number in set(range(len(TABLES))) - {CHECKS}:
        with write_transaction(replica) as (txn, tables):
            items = [(key, value) for key, value in txn.cursor(tables[number]) if value]
            if not items:
                continue
            key, value = next(item for item in items if item[0] != APPLIED_KEY)
            txn.put(key, bytes((value[0] ^ 16,)) + value[1:], db=tables[number])
        with pytest.raises(Damaged, match="differs from what was written"):
            replica.reopen(crash=True)
        with write_transaction(replica) as (txn, tables):
            txn.put(key, value, db=tables[number])
    replica.reopen(crash=True)
    assert replica.values() == VALUES


def corrupt_entry(txn, table, key):
    """Changes the last byte of an entry."""
    value = txn.get(key, db=table)
    txn.put(key, value[:-1] + bytes((value[-1] ^ 1,)), db=table)


def salvage_and_reopen(replica, *, may_lose=False):
    """Salvages and reopens the database, and checks its values. Returns whether any history was lost."""
    database = Path(replica.directory) / DATABASE
    has_lost = salvage(str(database), f"{database}.mended", may_lose=may_lose)
    install(replica.directory, f"{database}.mended")
    replica.reopen(crash=True)
    assert replica.values() == VALUES
    return has_lost


def test_corrupt_tables_are_rebuilt_from_the_others(replica):
    """The rebuilt database equals what was written."""
    replica.reopen(crash=True)
    expected_hash, newest = hash_kv(replica.machine), replica.range(b"k7").kvs[0].mod_revision
    replica.machine.abandon()
    for number, key in (
        (KEYS, b"k7"),
        (KEYS, place_of(LONG)),
        (HISTORY, REVISION.pack(newest, 0)),
        (LEASE_KEYS, attachment(7, LONG)[0]),
    ):
        with write_transaction(replica) as (txn, tables):
            corrupt_entry(txn, tables[number], key)
        assert not salvage_and_reopen(replica)
        assert hash_kv(replica.machine) == expected_hash
        assert len(list(replica.machine.lessor.keys(7))) == len(VALUES)
        replica.machine.abandon()


def test_single_member_continues_without_a_corrupt_history(replica):
    with write_transaction(replica) as (txn, tables):
        corrupt_entry(txn, tables[HISTORY], REVISION.pack(20, 0))
    with pytest.raises(Damaged, match="does not add up"):
        salvage_and_reopen(replica)
    (Path(replica.directory) / f"{DATABASE}.mended").unlink()
    assert salvage_and_reopen(replica, may_lose=True)
    with pytest.raises(Compacted):
        replica.range(b"k7", revision=20)
    replica.put(b"k7", b"value 7")
    replica.reopen(crash=False)
    assert replica.values() == VALUES


def test_corruption_of_data_without_a_second_copy_is_not_repaired(replica):
    with write_transaction(replica) as (txn, tables):
        corrupt_entry(txn, tables[LEASES], lease_db_key(7))
    with pytest.raises(Damaged, match="lost: leases"):
        salvage_and_reopen(replica, may_lose=True)


def test_missing_and_older_entries_are_noticed(replica):
    with write_transaction(replica) as (txn, tables):
        value = txn.pop(b"k7", db=tables[KEYS])
    with pytest.raises(Damaged):
        replica.reopen(crash=True)
    with write_transaction(replica) as (txn, tables):
        txn.put(b"k7", value, db=tables[KEYS])
        txn.delete(SUMS_KEY, db=tables[META])
    with pytest.raises(Damaged, match="sums of the tables are missing"):
        replica.reopen(crash=True)


def test_damaged_size_of_a_key_is_noticed(replica):
    """The key size is corrupted to 0, and LMDB rejects a lookup of an empty key."""
    database = Path(replica.directory) / DATABASE
    flags, size, zero_size = bytes(2), b"\2\0", b"\0\0"
    database.write_bytes(database.read_bytes().replace(flags + size + b"k7", flags + zero_size + b"k7"))
    with pytest.raises(Damaged):
        replica.reopen(crash=True)


@pytest.mark.parametrize("place", [b"k7", place_of(LONG)])
@pytest.mark.parametrize("size", [0, 3, 30])
def test_damaged_size_of_a_record_is_noticed(replica, place, size):
    """This includes an empty record, whose checksum is trivially correct."""
    with write_transaction(replica) as (txn, tables):
        txn.put(place, txn.get(place, db=tables[KEYS])[:size], db=tables[KEYS])
    with unverified_keyspace(replica) as keyspace:
        for read in (
            lambda: read_page(keyspace, b"k", b"l").fields,
            lambda: read_page(keyspace, b"k", b"l", 500).fields,
            lambda: list(scan(keyspace, b"k", b"l")),
            lambda: keyspace.get(b"k7" if place == b"k7" else LONG),
        ):
            with pytest.raises(Damaged):
                read()
    with pytest.raises(Damaged):
        replica.reopen(crash=True)


def test_bucket_with_a_damaged_place_is_noticed_at_the_end_of_a_range(replica):
    with write_transaction(replica) as (txn, tables):
        place = place_of(LONG)
        txn.put(b"j" + place[1:], txn.pop(place, db=tables[KEYS]), db=tables[KEYS])
    with unverified_keyspace(replica) as keyspace, pytest.raises(Damaged, match="under a different key"):
        list(scan(keyspace, b"a", b"k5"))


def test_impossible_number_of_pages_is_noticed(replica):
    """Otherwise a member would believe that its quota is exceeded, and raise the alarm."""
    database = Path(replica.directory) / DATABASE
    content = bytearray(database.read_bytes())
    for record in re.finditer(b"\4\0keys", bytes(content)):
        leaf_pages = record.end() + 16  # the offset of ms_leaf_pages in LMDB's struct MDB_db
        content[leaf_pages + 3] ^= 1
    database.write_bytes(content)
    with pytest.raises(Damaged, match="pages, and the file"):
        replica.reopen(crash=True)


def test_damaged_list_of_free_pages_is_noticed(replica):
    """With a corrupt list, a member could read everything, but neither write nor send a snapshot."""
    database = Path(replica.directory) / DATABASE
    content = bytearray(database.read_bytes())
    for page in (0, 4096):
        root = page + 16 + 24 + 40  # LMDB's page header, then offsets in MDB_meta and MDB_db
        assert content[root : root + 8] != b"\xff" * 8, "some pages are free"
        content[root + 5] ^= 1
    database.write_bytes(content)
    with pytest.raises(Damaged, match="cannot be copied"):
        replica.reopen(crash=True)


@contextmanager
def unverified_keyspace(replica):
    """Yields the key space without verifying the database, as if it was corrupted after it was opened."""
    env = open_environment(str(Path(replica.directory) / DATABASE), map_bytes=MAP_BYTES, sync=False)
    reader = Reader(env, open_tables(env, create=False))
    try:
        yield Keyspace(reader, WriteBuffer(), revision=500, compact_revision=0)
    finally:
        reader.close()
        env.close()


def test_damaged_record_is_not_served(replica):
    with write_transaction(replica) as (txn, tables):
        value = txn.get(b"k7", db=tables[KEYS])
        txn.put(b"k7", value.replace(b"value 7", b"value 6"), db=tables[KEYS])
    with unverified_keyspace(replica) as keyspace:
        for read in (
            lambda: keyspace.get(b"k7"),
            lambda: keyspace.get(b"k7", 500),
            lambda: read_page(keyspace, b"k", b"l").fields,
            lambda: read_page(keyspace, b"k", b"l", 450).fields,
            lambda: list(scan(keyspace, b"k", b"l")),
            lambda: keyspace.current(b"k7"),
        ):
            with pytest.raises(Damaged, match="newest version of b'k7'"):
                read()
        assert keyspace.get(b"k8") is not None
        assert keyspace.get(LONG) is not None
        assert len(read_page(keyspace, b"k8", b"k9").fields) == 22


@pytest.mark.parametrize("damage", ["value", "link", "missing", "check", "missing check"])
def test_damaged_older_version_is_not_served(replica, damage):
    newest = 17  # the revision of the newest version of k7
    place = REVISION.pack(newest - 1, 0)
    with write_transaction(replica) as (txn, tables):
        table = tables[CHECKS if "check" in damage else HISTORY]
        if "missing" in damage:
            txn.delete(place, db=table)
        else:
            stored = bytearray(txn.get(place, db=table))
            stored[0 if damage == "link" else -1] ^= 1
            txn.put(place, bytes(stored), db=table)
    with unverified_keyspace(replica) as keyspace:
        for read in (
            lambda: keyspace.get(b"k7", newest - 1),
            lambda: read_page(keyspace, b"k", b"l", newest - 1).fields,
            lambda: list(keyspace.history(2)),
            lambda: list(keyspace.history(newest - 1)),
        ):
            with pytest.raises(Damaged, match="does not match its checksum"):
                read()
        assert keyspace.get(b"k7") is not None
        assert len(list(keyspace.history(newest))) == 2 * (len(VALUES) - 7) - 1
    if "check" in damage:  # checksums are rebuilt from the history
        replica.reopen(crash=True)
        assert len(list(replica.machine.keyspace.history(2))) == 2 * len(VALUES)


def killed_after(count, function):
    """Returns a wrapper of `function` that raises KeyboardInterrupt after `count` calls."""
    calls = iter(range(count))

    def call(argument):
        if next(calls, None) is None:
            raise KeyboardInterrupt
        return function(argument)

    return call


def test_database_of_a_version_without_checks(replica, monkeypatch):
    """All records get checksums, even if an earlier start was killed or the older version has written again."""
    monkeypatch.setattr(verification, "_COMMIT_BYTES_MAX", 1_000)
    with write_transaction(replica) as (txn, tables):
        for place, stored in list(txn.cursor(tables[KEYS])):
            txn.put(place, without_checks(place, stored), db=tables[KEYS])
        txn.delete(SUMS_KEY, db=tables[META])
    monkeypatch.setattr(verification, "with_check", killed_after(50, with_check))
    with pytest.raises(KeyboardInterrupt):
        replica.reopen(crash=True)
    monkeypatch.setattr(verification, "with_check", with_check)
    with write_transaction(replica) as (txn, tables):
        records = [record for place, record in txn.cursor(tables[KEYS]) if not is_bucket(place)]
        assert 0 < sum(map(has_check, records)) < len(records)
    replica.reopen(crash=True)
    assert replica.values() == VALUES
    replica.machine.flush_and_close()
    with write_transaction(replica) as (txn, tables):
        for place, stored in list(txn.cursor(tables[KEYS]))[::3]:
            txn.put(place, without_checks(place, stored), db=tables[KEYS])
        index, *others = APPLIED.unpack(txn.get(APPLIED_KEY, db=tables[META]))
        txn.put(APPLIED_KEY, APPLIED.pack(index + 1, *others), db=tables[META])
    replica.reopen(crash=True)
    assert replica.values() == VALUES
    replica.machine.flush_and_close()
    with write_transaction(replica) as (txn, tables):
        records = [record for place, record in txn.cursor(tables[KEYS]) if not is_bucket(place)]
    assert all(map(has_check, records))


def test_corrupt_applied_index_is_corrected(replica):
    with write_transaction(replica) as (txn, tables):
        position = txn.get(APPLIED_KEY, db=tables[META])
        index, *others = APPLIED.unpack(position)
        txn.put(APPLIED_KEY, APPLIED.pack(index ^ 1024, *others), db=tables[META])
    replica.reopen(crash=True)
    assert replica.machine.applied_index == index == len(replica.log)
    assert replica.values() == VALUES
