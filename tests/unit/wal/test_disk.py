"""Tests the system calls of RealDisk: short writes, full disks, locks."""

import os

import pytest

from kvstore.member.wal.disk import RealDisk


@pytest.fixture
def handle(tmp_path):
    disk = RealDisk()
    handle = disk.open(str(tmp_path / "file"), create=True)
    yield handle
    disk.close(handle)


@pytest.mark.parametrize("durably", [False, True])
def test_short_write_is_continued(handle, durably, monkeypatch):
    real_pwritev = os.pwritev
    calls = []

    def short_pwritev(fd, buffers, offset, flags=0):
        calls.append(offset)
        return real_pwritev(fd, [b"".join(buffers)[:7]], offset, flags)

    monkeypatch.setattr(os, "pwritev", short_pwritev)
    disk = RealDisk()
    write = disk.write_durably if durably else disk.write
    write(handle, [b"0123456789", b"abcdefghij"], offset=3)
    assert calls == [3, 10, 17]
    assert disk.read(handle, offset=0, size=100) == b"\0\0\0" + b"0123456789abcdefghij"


def test_write_without_progress_fails(handle, monkeypatch):
    monkeypatch.setattr(os, "pwritev", lambda *_: 0)
    with pytest.raises(OSError, match="no progress"):
        RealDisk().write(handle, [b"data"], offset=0)


def test_more_buffers_than_one_call_takes(handle):
    RealDisk().write_durably(handle, [b"%04d" % i for i in range(3000)], offset=0)
    assert RealDisk().read(handle, offset=4 * 2999, size=10) == b"2999"


def test_preallocated_space_reads_as_zeros(handle, tmp_path):
    disk = RealDisk()
    disk.preallocate(handle, 10_000)
    assert disk.size(str(tmp_path / "file")) == 10_000
    assert os.stat(tmp_path / "file").st_mode & 0o777 == 0o600
    assert disk.read(handle, offset=0, size=20_000) == bytes(10_000)
    disk.truncate(handle, 10)
    assert disk.size(str(tmp_path / "file")) == 10


def test_directory_lock(tmp_path):
    disk = RealDisk()
    directory = str(tmp_path / "private")
    disk.make_directory(directory)
    assert os.stat(directory).st_mode & 0o777 == 0o700
    first = disk.lock(directory)
    with pytest.raises(BlockingIOError):
        disk.lock(directory)
    disk.close(first)
    disk.close(disk.lock(directory))
