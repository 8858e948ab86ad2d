"""Startup verifies every record, unless the database file is unchanged since a clean shutdown."""

from pathlib import Path

import pytest

from kvstore.member.state.storage import file_checksum
from kvstore.member.state.storage.backend import DatabaseDamaged
from kvstore.member.state.storage.process import open_environment
from tests.unit.state.harness import MAP_BYTES, Replica, open_machine


@pytest.fixture
def database(tmp_path):
    """A corrupt database with a matching file checksum, so that only a full verification finds the corruption."""
    replica = Replica(str(tmp_path), "lmdb")
    replica.put(b"k", b"good value")
    replica.machine.flush_and_close()
    path = Path(replica.machine.database.path)
    path.write_bytes(path.read_bytes().replace(b"good value", b"evil value"))
    file_checksum.store(str(path))
    return path


def write_as_another_version(path):
    with open_environment(str(path), map_bytes=MAP_BYTES, sync=False) as env, env.begin(write=True) as txn:
        txn.put(b"k", b"1", db=env.open_db(b"other", txn=txn))


def flip(path):
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    path.write_bytes(content)


CHANGES = {
    "a bit of the database": flip,
    "a bit of the checksum": lambda path: flip(path.with_name("state.mdb.crc32")),
    "no checksum": lambda path: path.with_name("state.mdb.crc32").unlink(),
    "a truncated checksum": lambda path: path.with_name("state.mdb.crc32").write_bytes(b"a"),
    "a write by another version": write_as_another_version,
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_changed_database_is_checked(database, change):
    change(database)
    with pytest.raises(DatabaseDamaged):
        open_machine(str(database.parent), "lmdb")


def test_damage_outside_the_records_is_noticed(tmp_path):
    """The list of free pages belongs to no record, but determines what the next commits overwrite."""
    replica = Replica(str(tmp_path), "lmdb")
    replica.put(b"k", b"v")
    replica.machine.flush_and_close()
    flip(Path(replica.machine.database.path))
    for _ in range(2):
        with pytest.raises(DatabaseDamaged, match="has changed since the member closed it"):
            open_machine(str(tmp_path), "lmdb")
    (tmp_path / "state.mdb.crc32").unlink()
    open_machine(str(tmp_path), "lmdb").abandon()  # no record is damaged


def test_checksum_is_valid_for_only_one_start(database):
    """A member that finds corruption restarts to replace its database, so the second start must verify it."""
    open_machine(str(database.parent), "lmdb").abandon()
    with pytest.raises(DatabaseDamaged):
        open_machine(str(database.parent), "lmdb")


def test_slow_disk_does_not_delay_the_shutdown(database, monkeypatch):
    database.with_name("state.mdb.crc32").unlink()
    monkeypatch.setattr(file_checksum, "PROGRESS_EVERY_S", 0.0)
    monkeypatch.setattr(file_checksum, "STOP_MAX_S", -1.0)
    file_checksum.store(str(database))
    assert not database.with_name("state.mdb.crc32").exists()
