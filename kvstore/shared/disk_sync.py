"""Syncs and preallocates files on Linux and macOS. The storage process imports this module, so it imports little.

On macOS, fsync() hands the data to the drive, which may keep it in a volatile cache and reorder it. Only F_FULLFSYNC
survives a power failure. On other systems, the sync functions are those of the os module, so they add no cost.
"""

import os
import sys

_ZEROS_BYTES = 1 << 20

if sys.platform == "darwin":
    import errno
    import fcntl

    def fsync(descriptor: int, /) -> None:
        """Makes a file or directory durable. Raises OSError."""
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Network file systems lack F_FULLFSYNC. After any other error, a successful fsync() would hide data loss.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
            os.fsync(descriptor)

    fdatasync = fsync
else:
    fsync = os.fsync
    fdatasync = getattr(os, "fdatasync", os.fsync)


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Makes the creations, renames and deletions in a directory durable. Raises OSError."""
    if os.name != "posix":
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fsync(descriptor)
    except OSError as error:
        error.filename = os.fspath(path)
        raise
    finally:
        os.close(descriptor)


def preallocate(descriptor: int, size: int) -> None:
    """Extends a file with zeros to at least `size` bytes, and allocates their blocks. Raises OSError, for example if
    the disk is full."""
    if sys.platform == "linux":
        os.posix_fallocate(descriptor, 0, size)
    else:  # ftruncate() would leave a hole, and so would not detect a full disk
        offset = os.fstat(descriptor).st_size
        while offset < size:
            offset += os.pwrite(descriptor, bytes(min(_ZEROS_BYTES, size - offset)), offset)
