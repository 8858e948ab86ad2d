"""Creates and replaces files atomically and durably.

Invariant: a reader, even after a power failure, finds either the old content or all of the new content. Once a function
has returned, it finds the new content. All functions raise OSError.
"""

import contextlib
import errno
import itertools
import os
from collections.abc import Iterator
from typing import BinaryIO

from kvstore.shared import disk_sync

_STEM_BYTES_MAX = 200
"""The length of a temporary name without its suffix. File systems limit the whole name to 255 bytes."""


def write_file(
    path: str | os.PathLike[str],
    content: bytes,
    *,
    mode: int = 0o600,
    replace: bool = True,
    keep_owner: bool = False,
) -> None:
    """Writes a whole file. The options are those of new_file(), and an error names `path`."""
    try:
        with new_file(path, mode=mode, replace=replace, keep_owner=keep_owner) as file:
            file.write(content)
    except OSError as error:
        raise OSError(error.errno, error.strerror, os.fspath(path)) from None


@contextlib.contextmanager
def new_file(
    path: str | os.PathLike[str], *, mode: int = 0o600, replace: bool = True, keep_owner: bool = False
) -> Iterator[BinaryIO]:
    """Yields a file that appears at `path` only if the block succeeds. Until then, it is NAME.kvstore-RANDOM.part.

    Without `replace`, an existing file causes FileExistsError. With `keep_owner`, a file that root replaces keeps its
    owner, so that a service can still read it.
    """
    directory, name = os.path.split(path)
    stem = os.fsencode(name)[:_STEM_BYTES_MAX].decode(errors="ignore")
    temporary = os.path.join(directory, f"{stem}.kvstore-{os.urandom(8).hex()}.part")
    file = open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115
    try:
        yield file
        file.flush()
        if os.name == "posix":
            if mode != 0o600:  # Some network file systems reject every chmod.
                os.fchmod(file.fileno(), mode)
            if keep_owner:
                _copy_owner(path, file.fileno())
        disk_sync.fsync(file.fileno())
        file.close()  # Windows cannot rename an open file.
        move_into_place(temporary, path, replace=replace)
    except BaseException:
        # Neither step may hide the original error.
        with contextlib.suppress(OSError):
            file.close()
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise


def move_into_place(source: str, path: str | os.PathLike[str], *, replace: bool = True) -> None:
    """Renames a file whose content has been synced. Without `replace`, an existing file causes FileExistsError."""
    if replace:
        os.replace(source, path)
    else:
        os.link(source, path)
        os.unlink(source)
    try:
        disk_sync.sync_directory(os.path.dirname(path) or ".")
    except OSError as error:
        # A write-only directory cannot be opened, and some file systems cannot sync a directory.
        if error.errno not in (errno.EACCES, errno.EINVAL):
            raise


def unused_path(path: str) -> str:
    """Returns the first of PATH, PATH.1, PATH.2 and so on that does not exist. A timestamp alone does not make a name
    unique, because an operation can be repeated within a second, and a clock can be set back."""
    numbered = (f"{path}.{number}" for number in itertools.count(1))
    return next(itertools.filterfalse(os.path.lexists, itertools.chain([path], numbered)))


def _copy_owner(path: str | os.PathLike[str], descriptor: int) -> None:
    if os.geteuid() == 0 and os.path.exists(path):
        old, new = os.stat(path), os.fstat(descriptor)
        if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):  # A systemd unit may forbid chown.
            os.fchown(descriptor, old.st_uid, old.st_gid)
