"""Tests the data directory. A member removes only files that it has created, and --wal-dir puts the log on a separate
disk.
"""

import contextlib
import functools
import os
import re
import time
from pathlib import Path

import pytest

from kvstore.member.commands import Kind, encode_batch
from kvstore.member.settings import data_dir
from kvstore.member.settings.data_dir import DataDir, DataDirError, acquire, link_log
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.database_file import is_corrupt, stored_conf
from kvstore.member.state.storage.process import open_environment
from kvstore.member.state.storage.snapshot import BadSnapshot
from kvstore.pb.etcdserverpb_pb2 import AlarmRequest, AlarmType
from tests.unit.state.harness import open_machine


def test_only_the_members_leftover_files_are_removed(tmp_path):
    snap = tmp_path / "member" / "snap"
    snap.mkdir(parents=True)
    leftovers = [
        "out-1.db",
        "out-etcd-12-3.db",
        f"{1:016x}-{2:016x}.snapshot",
        f"{1:016x}-{2:016x}-0.snapshot.tmp",
    ]
    unrelated_files = ["db", f"{1:016x}-{2:016x}.snap", "notes.txt", "backup.db"]
    for name in leftovers + unrelated_files:
        (snap / name).write_text(name)
    directory = acquire(str(tmp_path))
    directory.create()
    os.close(directory.lock_fd)
    assert sorted(path.name for path in snap.iterdir()) == sorted(unrelated_files)


def test_state_is_set_aside_if_snap_was_moved_away(tmp_path):
    directory = acquire(str(tmp_path))
    assert not directory.is_purged
    directory.create()
    Path(directory.db, "state").write_text("old")
    assert not directory.is_purged
    os.rmdir(directory.snap)
    assert directory.is_purged
    backup_dir = directory.set_state_aside()
    directory.create()
    assert os.listdir(directory.db) == []
    assert Path(backup_dir, "state").read_text() == "old"
    os.close(directory.lock_fd)


def test_states_that_are_set_aside_within_one_second_get_separate_names(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "gmtime", functools.partial(time.gmtime, 0))
    directory, paths = DataDir(str(tmp_path), lock_fd=-1), []
    for text in "abc":
        directory.create()
        Path(directory.db, "state").write_text(text)
        paths.append(directory.set_state_aside())
    assert [Path(path, "state").read_text() for path in paths] == list("abc")


def test_corrupt_state_is_recognized(tmp_path):
    machine = open_machine(str(tmp_path))
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=5, alarm=AlarmType.CORRUPT)
    command = (Kind.ALARM, alarm.SerializeToString())
    machine.apply(1, 1, encode_batch([command], origin=5, incarnation=1, sequence=1))
    machine.flush_and_close()
    assert is_corrupt(str(tmp_path), 5)
    assert not is_corrupt(str(tmp_path), 6)


def test_every_new_directory_is_synced_into_its_parent(tmp_path, monkeypatch):
    """Otherwise a power cut could remove a parent directory, and with it a log that was synced."""
    synced = []
    monkeypatch.setattr(data_dir, "sync_directory", synced.append)
    data_dir.create_directory(str(tmp_path / "a" / "b" / "c"))
    assert synced == [str(tmp_path), str(tmp_path / "a"), str(tmp_path / "a" / "b")]
    data_dir.create_directory(str(tmp_path / "a"))
    assert len(synced) == 3


def test_database_of_an_interrupted_first_start_holds_nothing(tmp_path):
    database = tmp_path / DATABASE
    assert stored_conf(str(tmp_path)) == b""
    database.touch()
    assert stored_conf(str(tmp_path)) == b"", "the file was created, but nothing was written"
    open_environment(str(database), map_bytes=1 << 20, sync=False).close()
    assert stored_conf(str(tmp_path)) == b"", "the database has no tables yet"
    database.write_bytes(b"x" * 8192)
    with pytest.raises(BadSnapshot, match=DATABASE):
        stored_conf(str(tmp_path))
    assert is_corrupt(str(tmp_path), member_id=1)


@pytest.mark.parametrize(
    ("wal_dirs", "expected_dir"),
    [
        (["log", "", "elsewhere"], "log"),  # later starts find the log, whatever the flag says
        (["", "log"], "data/member/wal"),  # the flag was added after the first start
    ],
)
def test_the_log_stays_where_it_is(tmp_path, wal_dirs, expected_dir):
    data = DataDir(str(tmp_path / "data"), -1)
    for wal_dir in wal_dirs:
        link_log(data, str(tmp_path / wal_dir) if wal_dir else "")
        data.create()
        (tmp_path / expected_dir / "1.wal").touch()
        assert data.has_log
    assert not (tmp_path / wal_dirs[-1]).exists()


def test_wrong_directories_for_the_log(tmp_path):
    data, log = DataDir(str(tmp_path / "data"), -1), tmp_path / "log"
    log.mkdir()
    (log / "0-0.wal").write_text("etcd's")
    with pytest.raises(DataDirError, match="holds another write-ahead log"):
        link_log(data, str(log))
    assert not (tmp_path / "data").exists()
    (log / "0-0.wal").unlink()
    link_log(data, str(log))
    log.rmdir()
    with pytest.raises(DataDirError, match="is its disk mounted"):  # this is not a first start
        link_log(data, "")


@pytest.mark.parametrize(
    ("file", "misplaced_dir"),
    [
        ("new/default.etcd/member/wal/0000000000000000-0000000000000000.wal", "new/default.etcd"),
        ("new/.hidden/member/wal/1.wal", "new/.hidden"),
        ("member/wal/1.wal", "."),
        ("sibling/member/wal/1.wal", None),
        ("new/other/member/wal/notes.txt", None),
        ("new/lost+found/file", None),
    ],
)
def test_data_above_or_below_a_new_data_directory_is_refused(tmp_path, file, misplaced_dir):
    volume = tmp_path / "volume[1]"
    (volume / "new").mkdir(parents=True)
    (volume / file).parent.mkdir(parents=True)
    (volume / file).touch()
    expected = pytest.raises(
        DataDirError, match=re.escape(f"set --data-dir {volume / (misplaced_dir or '')} or move")
    )
    with expected if misplaced_dir else contextlib.nullcontext():
        data_dir.refuse_misplaced_data(str(volume / "new"))
