"""The macOS variants of syncing and preallocating."""

import errno
import fcntl
import os
import runpy
import sys

import pytest

from kvstore.shared import disk_sync


@pytest.fixture
def on_macos(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    return runpy.run_path(disk_sync.__file__)


def test_preallocation_extends_a_file_and_keeps_its_content(on_macos, tmp_path):
    path, size = tmp_path / "file", (2 << 20) + 7
    path.write_bytes(b"kept")
    with path.open("r+b") as file:
        on_macos["preallocate"](file.fileno(), size)
        on_macos["preallocate"](file.fileno(), 2)
    assert path.read_bytes() == b"kept".ljust(size, b"\0")


def test_fsync_is_used_only_if_the_file_system_lacks_fullfsync(on_macos, monkeypatch):
    synced, errors = [], [errno.ENOTSUP, errno.EIO]

    def fail(descriptor, command):
        raise OSError(errors.pop(0), "failed")

    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    on_macos["fdatasync"](1000)
    with pytest.raises(OSError, match="failed"):
        on_macos["fdatasync"](1001)
    assert synced == [1000]
