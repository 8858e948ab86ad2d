"""Distinguishes a full disk from a failing one. A full disk causes a short write, which LMDB reports as an I/O
error."""

import contextlib
import errno
import os
from collections.abc import Iterator

import lmdb

from kvstore.shared import disk_sync

ROOM_BYTES = 16 << 20  # the size of one segment of the write-ahead log


def is_full(folder: str) -> int:
    """Tries to allocate ROOM_BYTES in a directory. Returns ENOSPC or EDQUOT if the disk or a disk quota is full, and 0
    otherwise."""
    path = os.path.join(folder, f".room-{os.getpid()}")
    try:
        handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            disk_sync.preallocate(handle, ROOM_BYTES)
        finally:
            os.close(handle)
            os.unlink(path)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return error.errno
    return 0


@contextlib.contextmanager
def lmdb_errors(folder: str) -> Iterator[None]:
    """Converts LMDB errors to OSError. If the disk that holds `folder` is full, reports that as the cause."""
    try:
        yield
    except lmdb.Error as error:
        error_number = is_full(folder)
        raise OSError(
            error_number or getattr(error, "code", 0),
            os.strerror(error_number) if error_number else str(error),
            folder,
        ) from None
