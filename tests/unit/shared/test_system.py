"""Durable file replacement and in-memory files."""

import errno
import os
import stat
from pathlib import Path

import pytest

from kvstore.shared import disk_sync
from kvstore.shared.system.durable import new_file, write_file
from kvstore.shared.system.memory_files import as_path


def failing(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


def test_the_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch):
    path, syncs = tmp_path / "file", []
    path.write_bytes(b"old")

    def record(descriptor):
        status = os.fstat(descriptor)
        syncs.append(("directory" if stat.S_ISDIR(status.st_mode) else status.st_size, path.read_bytes()))

    monkeypatch.setattr(disk_sync, "fsync", record)
    write_file(path, b"newer")
    assert syncs == [(5, b"old"), ("directory", b"newer")]


@pytest.mark.parametrize("call", ["os.fchmod", "kvstore.shared.disk_sync.fsync", "os.replace"])
def test_a_failure_names_the_file_and_leaves_only_the_old_content(call, tmp_path, monkeypatch):
    (path := tmp_path / "file").write_bytes(b"old")
    monkeypatch.setattr(call, failing(errno.EIO))
    with pytest.raises(OSError, match=f"{path}'$"):
        write_file(path, b"new", mode=0o644)
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


def test_a_file_is_private_until_it_is_complete(tmp_path):
    path = tmp_path / ("x" + "ä" * 127)  # the longest possible name
    with new_file(path, mode=0o644):
        assert [file.stat().st_mode & 0o777 for file in tmp_path.iterdir() if file != path] == [0o600]
    assert path.stat().st_mode & 0o777 == 0o644


def test_an_existing_file_can_be_protected(tmp_path):
    write_file(tmp_path / "key", b"first", replace=False)
    with pytest.raises(FileExistsError):
        write_file(tmp_path / "key", b"second", replace=False)
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"first"]


@pytest.mark.parametrize("memfd", ["present", "missing", "forbidden"])
def test_an_in_memory_file_is_readable_on_every_python(memfd, monkeypatch):
    if memfd == "missing":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    elif memfd == "forbidden":
        monkeypatch.setattr(os, "memfd_create", failing(errno.EPERM), raising=False)
    with as_path(b"content") as path:
        assert Path(path).read_bytes() == Path(path).read_bytes() == b"content"
