"""The Disk interface that the write-ahead log and snapshots use, and its real implementation. Simulations replace it.

Writes are not buffered in the process. Data is durable when fsync or fdatasync has returned. Short writes are continued
until everything is written. After a failed sync the caller must stop: Linux marks the lost pages as clean, so the next
fsync succeeds.
"""

import errno
import fcntl
import os
from collections.abc import Sequence
from typing import Final, Protocol

from kvstore.shared import disk_sync

_BUFFERS_MAX: Final = 1024  # IOV_MAX
_READ_BYTES_MAX: Final = 64 << 20  # per system call
_DSYNC: Final[int] = getattr(os, "RWF_DSYNC", 0)


class RealDisk:
    """Implements Disk with system calls."""

    exists = staticmethod(os.path.exists)
    close = staticmethod(os.close)
    truncate = staticmethod(os.ftruncate)
    fdatasync = staticmethod(disk_sync.fdatasync)
    fsync = staticmethod(disk_sync.fsync)
    rename = staticmethod(os.rename)
    unlink = staticmethod(os.unlink)

    def make_directory(self, path: str) -> None:
        if os.path.isdir(path):
            return
        os.mkdir(path, 0o700)
        self.fsync_directory(os.path.dirname(path) or ".")

    def lock(self, directory: str) -> int:
        handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(handle)
            raise
        return handle

    def list(self, directory: str) -> list[str]:
        return sorted(os.listdir(directory))

    def size(self, path: str) -> int:
        return os.stat(path).st_size

    def open(self, path: str, *, create: bool = False) -> int:
        flags = os.O_RDWR | os.O_CLOEXEC
        return os.open(path, flags | os.O_CREAT | os.O_TRUNC if create else flags, 0o600)

    def read(self, handle: int, *, offset: int, size: int) -> bytes:
        parts: list[bytes] = []
        while size > 0:
            part = os.pread(handle, min(size, _READ_BYTES_MAX), offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            size -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def write(self, handle: int, buffers: Sequence[bytes], *, offset: int) -> None:
        _write_all(handle, buffers, offset, 0)

    def write_durably(self, handle: int, buffers: Sequence[bytes], *, offset: int) -> None:
        """Uses one system call if the kernel supports RWF_DSYNC, which combines write and fdatasync. After every system
        call, the thread must reacquire the GIL, which can take as long as sys.getswitchinterval() while the event loop
        is busy."""
        _write_all(handle, buffers, offset, _DSYNC)
        if not _DSYNC:
            disk_sync.fdatasync(handle)

    def preallocate(self, handle: int, size: int) -> None:
        disk_sync.preallocate(handle, size)

    def fsync_directory(self, path: str) -> None:
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            disk_sync.fsync(handle)
        finally:
            os.close(handle)


def _write_all(handle: int, buffers: Sequence[bytes], offset: int, flags: int) -> None:
    """Writes all buffers, continuing after a short write. On a full disk, the continuation raises ENOSPC."""
    if len(buffers) > _BUFFERS_MAX:
        buffers = [b"".join(buffers)]
    total = sum(map(len, buffers))
    written = os.pwritev(handle, buffers, offset, flags)
    if written == total:
        return
    rest = memoryview(b"".join(buffers))
    while written < total:
        count = os.pwritev(handle, [rest[written:]], offset + written, flags)
        if count == 0:
            raise OSError(errno.EIO, "write made no progress")
        written += count


class Disk(Protocol):
    """The file operations of the write-ahead log and of snapshots, and what survives a power cut.

    Every failure is an OSError with errno and path. The content of a file is durable after fdatasync, fsync or
    write_durably. Creating, renaming or unlinking a file is durable after fsync_directory.
    """

    def make_directory(self, path: str) -> None:
        """Creates a durable directory that only its owner can read, unless it exists. Its parent must exist."""

    def lock(self, directory: str) -> int:
        """Locks the directory against other processes. close() on the returned handle unlocks it.
        Raises BlockingIOError if another process holds the lock."""

    def list(self, directory: str) -> list[str]:
        """Returns the names in a directory, sorted."""

    def exists(self, path: str) -> bool: ...

    def size(self, path: str) -> int: ...

    def open(self, path: str, *, create: bool = False) -> int:
        """Returns a handle for reading and writing. With `create`, the file is created or truncated."""

    def close(self, handle: int) -> None: ...

    def read(self, handle: int, *, offset: int, size: int) -> bytes:
        """Returns fewer than `size` bytes only at the end of the file."""

    def write(self, handle: int, buffers: Sequence[bytes], *, offset: int) -> None:
        """Writes all buffers, one after another. After an error, any part of them may have been written."""

    def write_durably(self, handle: int, buffers: Sequence[bytes], *, offset: int) -> None:
        """Has the same effect as write() followed by fdatasync()."""

    def preallocate(self, handle: int, size: int) -> None:
        """Makes the file `size` bytes long and allocates its blocks. Unwritten parts read as zeros."""

    def truncate(self, handle: int, size: int) -> None: ...

    def fdatasync(self, handle: int) -> None: ...

    def fsync(self, handle: int) -> None: ...

    def rename(self, source: str, target: str) -> None: ...

    def unlink(self, path: str) -> None: ...

    def fsync_directory(self, path: str) -> None: ...
