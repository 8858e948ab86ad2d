"""Tests the errors when kvstore starts in the directory of an etcd that it cannot take over."""

import fcntl
import shutil

import pytest

from kvstore.backup.etcd_directory import SNAPSHOT_NAME, open_beside
from kvstore.member.server.fatal import MemberFailed, RestartRequested
from kvstore.member.settings.config import load
from tests.support.fixtures.etcd_directory import ADD, REMOVE, change, database
from tests.unit.etcd_db.etcd_log import Writer


def startup_error(folder):
    """Starts kvstore in the directory, asserts that it fails without creating its own directory, and returns the
    error."""
    with pytest.raises(MemberFailed) as error:
        open_beside(load(["--data-dir", str(folder)], {}))
    assert not (folder / "kvstore").exists()
    return error.value


def test_the_directory_of_a_removed_member_is_rejected(tmp_path):
    database(tmp_path, applied=3)
    entries = [change(1, ADD, 1), change(2, ADD, 2, name="n2"), change(3, REMOVE, 1)]
    Writer(tmp_path / "member" / "wal").file(0, entries)
    assert "removed from its cluster (n2)" in str(startup_error(tmp_path))


def test_following_a_running_etcd_requires_a_snapshot(tmp_path):
    database(tmp_path, applied=1)
    Writer(tmp_path / "member" / "wal").file(0, [change(1, ADD, 1, name="n1")])
    database_path = tmp_path / "member" / "snap" / "db"
    with database_path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # as etcd does
        error = startup_error(tmp_path)
        assert "Stop it" in str(error)
        assert error.advice.endswith(f"snapshot save {tmp_path / SNAPSHOT_NAME}")
        shutil.copy(database_path, tmp_path / SNAPSHOT_NAME)
        with pytest.raises(RestartRequested):
            open_beside(load(["--data-dir", str(tmp_path)], {}))
        assert (tmp_path / "kvstore" / "etcd.json").exists()


def test_an_outdated_or_unreadable_snapshot_is_reported_with_advice(tmp_path, monkeypatch):
    database(tmp_path, applied=1)
    Writer(tmp_path / "member" / "wal").file(9, [change(9, ADD, 1, name="n1")])
    database_path, saved = tmp_path / "member" / "snap" / "db", tmp_path / SNAPSHOT_NAME
    shutil.copy(database_path, saved)
    with database_path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        error = startup_error(tmp_path)
        assert "are missing. Save it again" in str(error)
        assert error.advice.endswith(f"snapshot save {saved}")
        denied = PermissionError(13, "Permission denied", str(saved))
        monkeypatch.setattr(
            "kvstore.etcd_db.member_dir.read", lambda *arguments: (_ for _ in ()).throw(denied)
        )
        assert startup_error(tmp_path).advice == f"chown --reference={tmp_path} {saved}"
