"""Snapshots: creates complete copies of the database while it is in use, and installs them.

A snapshot is a single compacted LMDB file, whose meta table records the index, term and revision. The copy is made in a
separate read transaction, so LMDB cannot reuse the pages being copied until the snapshot is finished.
"""

import contextlib
import os
from typing import Any

import lmdb

from kvstore.member.large_files import delete
from kvstore.member.state.encoding.records import META, TABLES
from kvstore.member.state.storage import file_checksum
from kvstore.member.state.storage.backend import DATABASE
from kvstore.member.state.storage.process import lock_folder
from kvstore.member.state.storage.tables import (
    APPLIED,
    APPLIED_KEY,
    CONF_KEY,
    FEATURE_VERSION_KEY,
    Applied,
    known_feature_version,
)
from kvstore.shared import disk_sync
from kvstore.shared.disk_sync import sync_directory

UNCONFIRMED = ".unconfirmed"
"""The suffix of a marker file. It marks a database that was copied from another member and has not been compared with a
quorum since."""


class BadSnapshot(Exception):
    """The file is corrupt, or is not a kvstore database."""


class NoTables(BadSnapshot):
    """The file is a database without kvstore's tables."""


def write(env: Any, path: str) -> tuple[int, int, int]:
    """Copies the database to a new file, and returns its (index, term, revision). The copy exists only to be sent, and
    is not synced, because that would delay the syncs of the write-ahead log."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        env.copyfd(descriptor, compact=True)
    finally:
        os.close(descriptor)
    applied = read_applied(path)
    return applied.entry_index, applied.term, applied.revision


def read_conf(path: str) -> bytes:
    """Returns the Raft configuration in a snapshot. Raises BadSnapshot."""
    return read_meta(path, CONF_KEY) or b""


def read_feature_version(path: str) -> int:
    """Returns the feature version that a member must support to install the snapshot. Raises BadSnapshot."""
    return known_feature_version(read_meta(path, FEATURE_VERSION_KEY), path)


def read_applied(path: str) -> Applied:
    """Returns the index, term and revision of a snapshot file. Raises BadSnapshot."""
    stored = read_meta(path, APPLIED_KEY)
    if stored is not None and len(stored) != APPLIED.size:
        raise BadSnapshot(f"{path}: the applied position has {len(stored)} bytes, expected {APPLIED.size}")
    return Applied() if stored is None else Applied(*APPLIED.unpack(stored))


def read_meta(path: str, key: bytes) -> bytes | None:
    """Returns a value from a snapshot's meta table. Raises BadSnapshot."""
    return read_value(path, META, key)


def read_value(path: str, number: int, key: bytes) -> bytes | None:
    """Returns a value from any table. Raises BadSnapshot, and NoTables if the table is missing."""
    try:
        with (
            lmdb.Environment(path, subdir=False, readonly=True, lock=False, max_dbs=len(TABLES)) as env,
            env.begin() as transaction,
        ):
            table = env.open_db(TABLES[number], txn=transaction, create=False)
            stored: bytes | None = transaction.get(key, db=table)
            return stored
    except lmdb.NotFoundError as error:
        raise NoTables(f"{path}: {error}") from error
    except lmdb.MemoryError, lmdb.DiskError:
        raise  # these errors do not mean that the file is corrupt
    except lmdb.Error as error:
        raise BadSnapshot(f"{path}: {error}") from error


def install(directory: str, path: str, *, is_copy: bool = True) -> None:
    """Replaces the database with the snapshot. The rename is atomic, so a crash leaves either the old or the new state.
    LMDB's lock file is deleted, and created again when the database is opened. Raises BadSnapshot, UnknownState.

    `is_copy` means that the file comes from another member, in which case the database is marked as UNCONFIRMED."""
    read_applied(path)  # raises BadSnapshot
    known_feature_version(read_meta(path, FEATURE_VERSION_KEY), "the snapshot")
    descriptor = os.open(path, os.O_RDONLY)
    try:
        disk_sync.fsync(descriptor)
    finally:
        os.close(descriptor)
    target = os.path.join(directory, DATABASE)
    if is_copy:
        os.close(os.open(target + UNCONFIRMED, os.O_WRONLY | os.O_CREAT, 0o600))
    directory_lock = lock_folder(directory, exclusive=True)
    try:
        if os.path.exists(target + "-lock"):
            os.unlink(target + "-lock")
        os.replace(path, target)
        with contextlib.suppress(FileNotFoundError):  # Only a copy that has been checked has a checksum.
            os.replace(path + file_checksum.SUFFIX, target + file_checksum.SUFFIX)
    finally:
        os.close(directory_lock)
    sync_directory(directory)


def discard(path: str) -> None:
    """Deletes a copy of the database and its side files, if they exist. Blocks."""
    for file_path in (path + file_checksum.SUFFIX, path + "-lock", path):
        with contextlib.suppress(OSError):
            delete(file_path)
