"""The format of a key and its versions in LMDB. Standard library only, because the storage process imports it too.

    record  := position 12 | previous 12 | anchor 12 | depth u8 | flags u8 | encoded mvccpb.KeyValue
    position, previous, anchor := revision u64 | sub-revision u32   (big-endian, so bytes compare as revisions do)

A position identifies one version in the history. The sub-revision numbers the changes within a revision, which etcd
calls the main revision.

`previous` is the position of the key's previous version, twelve zero bytes for the first. `depth` counts versions
modulo ANCHOR_EVERY, and `anchor` is a skip pointer: the position of the nearest earlier version with depth 0. To find
the newest version at or below a revision, readers go back from anchor to anchor and then along `previous`: at most n/64
+ 64 steps for n versions. `previous` and `anchor` may point to versions that compaction has removed, but readers never
follow these links below the compaction point.

Large records are stored in two parts (large_records.py).

A tombstone's KeyValue has only the key and the revision, as in etcd's delete events.

An LMDB key has at most 511 bytes. A key of up to 500 bytes is used as it is. All longer keys with the same first 500
bytes share one LMDB key, called their place, which is those 500 bytes and a zero byte. This preserves the order of
keys: the key that consists of exactly these 500 bytes sorts before the place, and any other short key differs within
the 500 bytes. An LMDB key of 501 bytes is always such a place. Its value is a bucket with the records in key order. In
format 3, an empty bucket means that the records are in a separate table (long_keys.py).

    bucket := (length u32 | record) *
"""

import struct

TYPE_CHECKING = False  # instead of typing.TYPE_CHECKING, to save the import
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Final

Buffer = bytes | bytearray | memoryview

HISTORY, KEYS, META, LEASES, LEASE_KEYS, MEMBERS, ALARMS, AUTH, QUOTAS, CHANGES, CHECKS, BODIES = range(12)
LONG_KEYS = 12
TABLES = (
    *(b"history", b"keys", b"meta", b"leases", b"lease_keys", b"members", b"alarms", b"auth", b"quotas"),
    *(b"changes", b"checks", b"bodies", b"long_keys"),
)
"""The names of the tables in LMDB. storage/tables.py describes their contents."""

REVISION = struct.Struct(">QI")
NO_REVISION = bytes(REVISION.size)
SUB_MAX = 0xFFFF_FFFF
POSITION_SIZE: Final = 12
# The offsets of a record's fields.
PREVIOUS_AT: Final = 12
ANCHOR_AT: Final = 24
DEPTH_AT: Final = 36
FLAGS_AT: Final = 37
KV_AT: Final = 38
TOMBSTONE = 1  # the only flag, so a record is a tombstone if record[FLAGS_AT] is not 0
ANCHOR_EVERY = 64  # the number of versions from one anchor to the next
BATCH_RECORDS = 500
"""The number of records that a child process stores or checks per LMDB call. Larger batches only use more memory."""
DEPTH_AND_FLAGS = [[bytes((depth, flags)) for flags in (0, TOMBSTONE)] for depth in range(ANCHOR_EVERY)]
_KEY_TAG: Final = 0x0A

SHORT_MAX: Final = 500
"""The length in bytes of the longest key that is its own LMDB key."""
_LENGTH = struct.Struct(">I")


def bound(revision: int, last_sub: int = SUB_MAX) -> bytes:
    """Returns the highest position that a read sees at a revision. With `last_sub`, the read sees the revision's
    changes only up to that sub-revision."""
    return REVISION.pack(revision, last_sub)


def main_of(record: Buffer) -> int:
    """Returns the revision of a record or position, without the sub-revision."""
    return int.from_bytes(record[:8], "big")


def key_of(record: Buffer) -> bytes:
    """Returns the key, which is the first field of KeyValue. Raises ValueError if the bytes are not a record."""
    if len(record) < KV_AT + 2 or record[KV_AT] != _KEY_TAG:
        raise ValueError(f"invalid record of {len(record)} bytes: no key after its header")
    size, at, shift = record[KV_AT + 1], KV_AT + 2, 7
    while size >> shift:  # the continuation bit is set
        size += (record[at] - 1) << shift
        at, shift = at + 1, shift + 7
    if at + size > len(record):
        raise ValueError(f"a record of {len(record)} bytes ends inside its key of {size} bytes")
    return bytes(record[at : at + size])


def version_at(record: Buffer, highest: bytes, fetch: Callable[[bytes], Buffer | None]) -> Buffer | None:
    """Returns the newest version at or below position `highest`, starting from the key's newest `record`, or None.

    fetch(position) returns a complete record, or None if compaction has removed it. The caller has checked that
    `highest` is not below the compaction point.
    """
    version: Buffer | None = record
    while version is not None and bytes(version[:POSITION_SIZE]) > highest:
        earlier = bytes(version[ANCHOR_AT:DEPTH_AT])
        if earlier <= highest:
            earlier = bytes(version[PREVIOUS_AT:ANCHOR_AT])
            if earlier == NO_REVISION:
                return None
        version = fetch(earlier)
    return version


class LongKeys(Exception):
    """Raised when the fast path of a range finds a bucket, which only the general path reads."""


def place_of(key: bytes) -> bytes:
    """Returns the LMDB key under which `key` is stored: the key itself, or the key of its bucket."""
    return key if len(key) <= SHORT_MAX else key[:SHORT_MAX] + b"\0"


def db_key_for_name(kind: bytes, name: bytes, short_max: int) -> bytes:
    """Returns the LMDB key for a named object. If `name` is longer than `short_max`, the end of the name is replaced by
    a hash of the entire name. The resulting key is longer than the key of any short name, so the two cannot collide.
    The stored value must contain the full name."""
    if len(name) <= short_max:
        return kind + name
    import hashlib  # imported lazily, because it loads OpenSSL

    return kind + name[: short_max - 31] + hashlib.sha256(name).digest()


def is_bucket(db_key: Buffer) -> bool:
    return len(db_key) > SHORT_MAX


def records_in(bucket: Buffer) -> Iterator[Buffer]:
    """Yields the records in key order, as slices of `bucket`."""
    at, end = 0, len(bucket)
    while at < end:
        (size,) = _LENGTH.unpack_from(bucket, at)
        at += _LENGTH.size
        yield bucket[at : at + size]
        at += size


def is_shared(bucket: Buffer) -> bool:
    """Returns whether a bucket has several records."""
    return len(bucket) > _LENGTH.size + int.from_bytes(bucket[: _LENGTH.size], "big")


def offsets_in(bucket: Buffer) -> list[int]:
    """Returns the offset of each record's length, followed by the size of the bucket. Raises ValueError."""
    offsets, at, end = [0], 0, len(bucket)
    while at + _LENGTH.size < end:
        at += _LENGTH.size + _LENGTH.unpack_from(bucket, at)[0]
        offsets.append(at)
    if at != end:
        raise ValueError(f"a bucket of {end} bytes ends inside a record")
    return offsets


def record_at(bucket: Buffer, offsets: list[int], index: int) -> Buffer:
    """Returns one record of a bucket. `offsets` is the result of offsets_in()."""
    return bucket[offsets[index] + _LENGTH.size : offsets[index + 1]]


def index_in(
    bucket: Buffer, offsets: list[int], key: bytes, read_key: Callable[[Buffer], bytes]
) -> tuple[int, bool]:
    """Returns the number of records below `key` in a bucket, and whether the next record has that key. `read_key`
    returns the key of a record."""
    low, high = 0, len(offsets) - 1
    while low < high:
        middle = (low + high) // 2
        found = read_key(record_at(bucket, offsets, middle))
        if found == key:
            return middle, True
        if found < key:
            low = middle + 1
        else:
            high = middle
    return low, False


def joined(records: Iterable[Buffer]) -> bytes:
    """Encodes records, which must be in key order, as a bucket."""
    parts: list[Buffer] = []
    for record in records:
        parts += _LENGTH.pack(len(record)), record
    return b"".join(parts)
