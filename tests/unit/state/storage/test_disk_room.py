"""A full disk is distinguished from a failing one, though LMDB reports both as an input/output error."""

import errno
import os

import lmdb
import pytest

from kvstore.member.state.storage.backend import BackendOptions, ProcessBackend, StorageFailed
from kvstore.member.state.storage.disk_room import is_full, lmdb_errors
from kvstore.member.state.storage.process import open_environment

IO_ERROR_TEXT = "mdb_txn_commit: Input/output error"


def fail_allocations(monkeypatch, code):
    def fail_allocation(*arguments):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "posix_fallocate", fail_allocation)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_full_disk(tmp_path, monkeypatch, code):
    fail_allocations(monkeypatch, code)
    assert is_full(str(tmp_path)) == code
    with pytest.raises(OSError, match=os.strerror(code)) as raised, lmdb_errors(str(tmp_path)):
        raise lmdb.Error(IO_ERROR_TEXT)
    assert (raised.value.errno, raised.value.filename) == (code, str(tmp_path))
    assert os.listdir(tmp_path) == []


def test_failing_disk(tmp_path, monkeypatch):
    assert is_full(str(tmp_path)) == 0
    fail_allocations(monkeypatch, errno.EIO)
    assert is_full(str(tmp_path)) == 0
    with pytest.raises(OSError, match=IO_ERROR_TEXT), lmdb_errors(str(tmp_path)):
        raise lmdb.Error(IO_ERROR_TEXT)


def test_database_that_a_full_disk_truncated_at_its_creation_can_be_opened(tmp_path):
    path = str(tmp_path / "state.mdb")
    open_environment(path, map_bytes=1 << 20, sync=False).close()
    os.truncate(path, 4096)
    open_environment(path, map_bytes=1 << 20, sync=False).close()


def test_storage_process_that_ends_on_a_full_disk(tmp_path, monkeypatch):
    """The storage process dies of SIGBUS when the disk has no room for LMDB's lock file."""
    fail_allocations(monkeypatch, errno.ENOSPC)
    with pytest.raises(StorageFailed, match=f"{tmp_path}/state.mdb: No space left on device"):
        ProcessBackend(
            str(tmp_path / "state.mdb"),
            BackendOptions(in_process=False, map_bytes=-1, sync=False),  # LMDB rejects this map size
            call_soon=print,
            committed=print,
            failed=print,
        )


def test_the_lock_file_is_allocated_before_lmdb_maps_it(tmp_path, monkeypatch):
    fail_allocations(monkeypatch, errno.ENOSPC)
    with pytest.raises(OSError, match=f"No space left on device: '{tmp_path}/state.mdb-lock'"):
        open_environment(str(tmp_path / "state.mdb"), map_bytes=1 << 20, sync=False)
    assert os.listdir(tmp_path) == []
