"""Verifies a snapshot, and computes the values that `etcdutl snapshot status` prints."""

import hashlib
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import google_crc32c

from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import META_BYTES, BadDatabase, decode_meta
from kvstore.etcd_db.reader import Bucket, Database

DIGEST_BYTES = hashlib.sha256().digest_size
_SECTOR_BYTES = 512  # the smallest page size: the size of a database is a multiple of it
_SLICE_BYTES = 1 << 20
_REPORT_EVERY = 10_000
IGNORED_BY_HASH = {
    (schema.META, schema.CONSISTENT_INDEX),
    (schema.META, schema.TERM),
    (schema.META, schema.STORAGE_VERSION),
}
"""The entries that Maintenance.Hash ignores, because they may differ between members with the same data. etcdutl's hash
includes these entries."""

Progress = Callable[[int], object]
"""Called with the number of elements or bytes processed so far."""


@dataclass(frozen=True)
class Status:
    hash: int
    revision: int
    total_keys: int
    total_size: int


def has_digest(size: int) -> bool:
    """Returns whether a file of this size ends with a SHA-256 digest. A snapshot does, but a copy of etcd's database
    file does not."""
    return size % _SECTOR_BYTES == DIGEST_BYTES


def may_replace(path: str) -> bool:
    """Returns whether a snapshot may overwrite the file, because it does not exist, is empty, or is a snapshot."""
    if not os.path.exists(path):
        return True
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        start = file.read(META_BYTES)
    return not start or decode_meta(start) is not None


def verify_digest(path: str, progress: Progress | None = None) -> bytes | None:
    """Verifies the SHA-256 digest at the end of a snapshot and returns the digest, or None if the file has no
    digest. Raises BadDatabase."""
    remaining_bytes = os.path.getsize(path)
    if not has_digest(remaining_bytes):
        return None
    remaining_bytes -= DIGEST_BYTES
    digest, done = hashlib.sha256(), 0
    with open(path, "rb") as file:
        while remaining_bytes:
            chunk = file.read(min(remaining_bytes, _SLICE_BYTES))
            if not chunk:
                raise BadDatabase(f"{path} became shorter while it was read")
            digest.update(chunk)
            remaining_bytes -= len(chunk)
            done += len(chunk)
            if progress is not None:
                progress(done)
        stored_digest = file.read(DIGEST_BYTES)
    if stored_digest != digest.digest():
        raise BadDatabase(
            f"{path} is corrupt: expected sha256 {stored_digest.hex()}, got {digest.hexdigest()}"
        )
    return stored_digest


def status(path: str, progress: Progress | None = None) -> Status:
    """Reads and verifies the whole database. The hash covers the names, keys and values of all buckets, in order.
    Raises BadDatabase."""
    with Database(path) as database:
        database.begin_verify()
        crc, keys, revision = 0, 0, 0
        for name, bucket in database.root:
            if not isinstance(bucket, Bucket):
                raise BadDatabase(f"{name[:64]!r} is not a bucket")
            crc = google_crc32c.extend(crc, name)
            last_key = b""
            for key, content in bucket:
                if not isinstance(content, bytes):
                    raise BadDatabase(f"unexpected bucket within {name[:64]!r}")
                crc = google_crc32c.extend(google_crc32c.extend(crc, key), content)
                last_key = key
                keys += 1
                if progress is not None and not keys % _REPORT_EVERY:
                    progress(keys)
            if name == schema.KEY and last_key:
                revision = schema.decode_revision(last_key)[0]
        database.end_verify()
        return Status(crc, revision, keys, database.size)


def hash_of(buckets: Iterable[tuple[bytes, Iterable[tuple[bytes, bytes]]]]) -> int:
    """Returns the value of Maintenance.Hash: the CRC-32C of names, keys and values, without IGNORED_BY_HASH."""
    crc = 0
    for name, items in buckets:
        crc = google_crc32c.extend(crc, name)
        for key, content in items:
            if (name, key) not in IGNORED_BY_HASH:
                crc = google_crc32c.extend(google_crc32c.extend(crc, key), content)
    return crc
