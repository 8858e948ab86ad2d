"""Tells a full disk from a failing one. A full disk takes only a part of what is written, and LMDB calls that an
input/output error."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator

import lmdb

ROOM_BYTES = 16 << 20  # as much as the next segment of the write-ahead log takes


def is_full(folder: str) -> int:
    """Asks for ROOM_BYTES in this folder. Returns ENOSPC or EDQUOT if the disk or a quota is full, else 0."""
    path = os.path.join(folder, f".room-{os.getpid()}")
    try:
        handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(handle, 0, ROOM_BYTES)
        finally:
            os.close(handle)
            os.unlink(path)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return error.errno
    return 0


@contextlib.contextmanager
def lmdb_errors(folder: str) -> Iterator[None]:
    """Raises LMDB's errors in this folder as OSError, with their real cause."""
    try:
        yield
    except lmdb.Error as error:
        full = is_full(folder)
        raise OSError(
            full or getattr(error, "code", 0), os.strerror(full) if full else str(error), folder
        ) from None
