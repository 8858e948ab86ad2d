"""Temporary directories that do not outlive their use, even if their process is killed.

A process holds a lock on a file in its directory. The kernel releases the lock when the process dies, so the next
process can tell an abandoned directory from one that is in use. Process IDs could not do that across containers.
"""

import contextlib
import fcntl
import os
import secrets
import shutil
from collections.abc import Iterator

PREFIX = ".kvctl-restore-"
_LOCK = "lock"


@contextlib.contextmanager
def work_directory(parent: str) -> Iterator[str]:
    """Yields a new directory in `parent` that only this user can read, and removes it when the block ends. Abandoned
    directories in `parent` are removed first. Raises OSError, which names `parent`."""
    remove_abandoned(parent)
    path, lock = "", None
    try:
        while lock is None:  # Until it is locked, another process may remove the directory as abandoned.
            path = os.path.join(parent, PREFIX + secrets.token_hex(8))
            try:
                os.mkdir(path, mode=0o700)
                lock = _lock(path)
            except OSError as error:
                raise OSError(error.errno, error.strerror, parent) from None
        yield path
    finally:
        try:
            shutil.rmtree(path, ignore_errors=True)
        finally:
            if lock is not None:
                os.close(lock)
            # A signal may have interrupted the first attempt, and NFS keeps the lock file while it is open.
            shutil.rmtree(path, ignore_errors=True)


def remove_abandoned(parent: str, prefix: str = PREFIX) -> None:
    """Removes the work directories in `parent` that no process uses, as far as this user is permitted to."""
    with contextlib.suppress(OSError):
        for path in (os.path.join(parent, name) for name in os.listdir(parent) if name.startswith(prefix)):
            with contextlib.suppress(OSError):
                if (lock := _lock(path)) is not None:
                    shutil.rmtree(path, ignore_errors=True)
                    os.close(lock)
                    os.rmdir(path)  # NFS keeps the lock file while it is open.


def _lock(path: str) -> int | None:
    """Locks a work directory, and returns the lock's descriptor. Returns None if another process holds the lock or has
    removed the directory. Symbolic links are not followed, because the parent may be writable by other users."""
    with contextlib.ExitStack() as stack, contextlib.suppress(BlockingIOError, FileNotFoundError):
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, directory)
        lock = os.open(_LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=directory)
        stack.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(lock), os.stat(_LOCK, dir_fd=directory)):
            return os.dup(lock)
    return None
