"""The storage of an archive: the Store interface, and its implementation for a local or network directory. s3.py
implements it for buckets."""

import builtins
import contextlib
import errno
import io
import os
import re
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol, cast
from urllib.parse import unquote, urlsplit
lazy from importlib.metadata import version

from kvstore.member.archive.volumes import (
    create_root,
    require_mounted,
    require_persistent,
    wait_until_mounted,
)
from kvstore.member.settings.values import archive_url
from kvstore.member.settings.values import redacted as redacted
from kvstore.shared.disk_sync import sync_directory
from kvstore.shared.system.durable import new_file
lazy from kvstore.member.archive.s3 import Bucket

LEFTOVER_S: Final = 24 * 3600.0
"""A temporary file that has not been modified for this many seconds was left by a process that has exited."""
_TEMPORARY_NAME: Final = re.compile(
    r".+\.kvstore-[0-9a-f]{16}\.part|[0-9a-f]{16}-[0-9a-f-]+\.(base|log)\.\d+\.part"
)
"""The names of kvstore's temporary files. Format 1 appended a process ID to the name of a base snapshot or segment."""
HISTORY_NAME: Final = re.compile(r"[0-9a-f]{16}|\d{8}T\d{6}Z-[0-9a-f]+")
"""The names of the directories that kvstore creates in formats 2 and 1."""
_MISSING_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
"""The errors for a missing file. NFS returns ESTALE when another host has deleted an open file."""


class StoreFailed(Exception):
    """The storage of an archive failed. The message is one line that gives the location and the cause."""


class NotFound(StoreFailed):
    """A file does not exist, although the archive's root directory or bucket does."""


class Store(Protocol):
    """A Store holds the files of an archive. Paths have the form DIRECTORY/FILE, relative to the archive's root. Every
    method raises StoreFailed and may be called from any thread."""

    def list(self, directory: str = "") -> list[tuple[str, int]]:
        """Returns the path and the size in bytes of each file in `directory`, or by default in every directory
        directly below the root. A missing `directory` is empty. Listing never modifies the storage."""

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        """Creates or replaces a file atomically and durably. If `parts` raises an exception, the exception propagates
        unchanged and the file does not appear."""

    def open(self, path: str) -> contextlib.AbstractContextManager[BinaryIO]:
        """Opens a file for sequential reading. Raises NotFound, on opening or on a later read, if it does not exist."""

    def delete(self, path: str) -> None:
        """Deletes a file if it exists."""

    def remove_unfinished(self, directory: str) -> None:
        """Deletes the temporary files that interrupted kvstore processes left in `directory`."""


def open_store(url: str, *, retry_s: float = 300.0, on_retry: Callable[[str], None] | None = None) -> Store:
    """Returns the Store for an archive URL. A bucket retries transient failures until it has made no progress for
    `retry_s` seconds, and calls `on_retry` with the reason before each wait.

    Raises ValueError if the URL is invalid, and StoreFailed if the storage is misconfigured."""
    parts = urlsplit(archive_url(url))
    if parts.scheme == "s3":
        check_library(url)

        return Bucket(url, retry_s, on_retry)
    return Folder(unquote(parts.path))


def create_folder(url: str, record: str) -> None:
    """Creates the root directory of an archive on a member's first start with this URL. `record` is the path of the
    file in which the member remembers its previous URL. It blocks while the directory's volume is not mounted. Errors
    are ignored, because the archiver reports the missing directory."""
    with contextlib.suppress(OSError):
        previous_url = Path(record).read_text() if os.path.exists(record) else ""
        if url.startswith("file:") and url != previous_url:
            wait_until_mounted(path := unquote(urlsplit(url).path))
            create_root(path)
            Path(record).write_text(url)


def check_library(url: str) -> None:
    """Raises ValueError if the URL names a bucket and obstore is missing or too old."""
    if urlsplit(url).scheme != "s3":
        return
    advice = "--archive-url: an archive in a bucket needs obstore: pip install 'obstore>=0.12.1'"
    if find_spec("obstore") is None:
        raise ValueError(advice)

    if [int(number) for number in re.findall(r"\d+", version("obstore"))] < [0, 12, 1]:
        raise ValueError(f"{advice} (version {version('obstore')} is too old)")


class Folder:
    """A Store in a directory. It never creates the root directory, because a missing root usually means
    that the volume is not mounted."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._root_stat: os.stat_result | None = None
        """The stat result of the root directory at the last write, or None if the directory has since been reported
        missing."""

    def list(self, directory: str = "") -> list[tuple[str, int]]:
        if directory:
            return self._files(directory)
        with self._errors(), os.scandir(self._path) as entries:
            # Unlike DirEntry.is_dir, os.path.isdir tolerates another program's symbolic link that cannot be followed.
            names = [entry.name for entry in entries if os.path.isdir(entry)]
        files: list[tuple[str, int]] = []
        for name in names:
            # Skipping an unreadable history would silently hide it from a restore.
            if HISTORY_NAME.fullmatch(name):
                files += self._files(name)
            else:
                with contextlib.suppress(StoreFailed):
                    files += self._files(name)
        return files

    def write(self, path: str, parts: Iterable[bytes]) -> None:
        target = os.path.join(self._path, path)
        directory = os.path.dirname(target)
        with self._errors(directory):
            self._check_mounted()
            with contextlib.suppress(FileExistsError):
                os.mkdir(directory, mode=0o700)
                sync_directory(self._path)
        with contextlib.ExitStack() as unfinished:
            with self._errors(directory):
                file = unfinished.enter_context(new_file(target))
            # The loop is outside _errors, because an OSError from the caller's iterator is not a storage error.
            for part in parts:
                with self._errors(directory):
                    file.write(part)
            with self._errors(directory):
                unfinished.close()

    @contextlib.contextmanager
    def open(self, path: str) -> Iterator[BinaryIO]:
        target = os.path.join(self._path, path)

        def read(size: int) -> bytes:
            with self._errors(target):
                return file.read(size)

        with self._errors(target):
            file = io.FileIO(target)
        with file:
            yield reader(read)

    def delete(self, path: str) -> None:
        target = os.path.join(self._path, path)
        with contextlib.suppress(NotFound), self._errors(target):
            os.unlink(target)
        if os.path.dirname(path):
            with contextlib.suppress(OSError):  # the directory is usually not empty
                os.rmdir(os.path.dirname(target))

    def remove_unfinished(self, directory: str) -> None:
        for name, status in self._scan(directory).items():
            if _TEMPORARY_NAME.fullmatch(name) and status.st_mtime < time.time() - LEFTOVER_S:
                self.delete(f"{directory}/{name}")

    def _check_mounted(self) -> None:
        """Raises StoreFailed if the root has turned into an empty directory, as a mount point does on unmounting, and
        OSError if its volume is known to be missing."""
        root = os.stat(self._path)
        if self._root_stat and not os.path.samestat(root, self._root_stat) and not os.listdir(self._path):
            raise StoreFailed(
                f"{self._path} was replaced by an empty directory: is its disk mounted? "
                "For a new archive, restart the member"
            )
        if not (self._root_stat and os.path.samestat(root, self._root_stat)):
            require_mounted(self._path)
        self._root_stat = root

    def _files(self, directory: str) -> builtins.list[tuple[str, int]]:
        statuses = self._scan(directory).items()
        return [
            (f"{directory}/{name}", status.st_size)
            for name, status in statuses
            if not _TEMPORARY_NAME.fullmatch(name)
        ]

    def _scan(self, directory: str) -> dict[str, os.stat_result]:
        """Returns the files in a directory by name."""
        statuses, seen_names = {}, set[str]()
        path = os.path.join(self._path, directory)
        with contextlib.suppress(NotFound), self._errors(path):
            names = os.listdir(path)
            while names:
                seen_names.add(name := names.pop())
                try:
                    status = os.stat(os.path.join(path, name))
                except OSError as error:
                    if error.errno not in _MISSING_ERRNOS and not os.path.islink(os.path.join(path, name)):
                        raise
                    # The leader may have merged the file into a new file. List again, or the log would show a gap.
                    names = [name for name in os.listdir(path) if name not in seen_names]
                    continue
                if not stat.S_ISDIR(status.st_mode):
                    statuses[name] = status
        return statuses

    @contextlib.contextmanager
    def _errors(self, path: str = "") -> Iterator[None]:
        """Converts OSError to StoreFailed. Callers pass a path without the random temporary name, so that equal causes
        give equal messages."""
        try:
            yield
        except OSError as error:
            is_missing = error.errno in _MISSING_ERRNOS
            if is_missing and not os.path.exists(self._path):
                self._root_stat = None
                try:
                    require_persistent(self._path)
                except OSError as refusal:
                    raise StoreFailed(f"{self._path} does not exist: {refusal.strerror}") from None
                raise StoreFailed(
                    f"{self._path} does not exist: is its disk mounted? For a new archive, create the directory"
                ) from None
            error_class = NotFound if is_missing and path and os.path.isdir(self._path) else StoreFailed
            raise error_class(f"{path or self._path}: {error.strerror or error}") from None


def reader(read: Callable[[int], bytes]) -> BinaryIO:
    """Returns a buffered file object for `read`, which returns at most the given number of bytes, and b"" only at the
    end of the file."""
    return cast(BinaryIO, io.BufferedReader(_Reader(read)))


class _Reader(io.RawIOBase):
    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)
