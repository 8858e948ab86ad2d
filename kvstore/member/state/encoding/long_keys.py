"""Stores keys that share their first SHORT_MAX bytes in separate, ordered entries. This is what data format 3 adds to
format 2. See docs/development/decisions/0018-long-keys.md. The storage process imports this module.

All keys of more than SHORT_MAX bytes with the same first SHORT_MAX bytes have the same *place*, which is an LMDB key of
the table `keys` (records.py). In format 3, a place holds either a bucket with one record, or an empty value. The empty
value is the *root* of a tree in the table `long_keys`. The rest of each key is cut into parts of PART_BYTES:

    leaf:    SHA-256 of the key's preceding bytes | last part           -> the key's newest record, with its check
    branch:  SHA-256 of the key's preceding bytes | other part | 0x00   -> CRC-32 of this LMDB key

The entries with the same hash are a *level*, and are in key order. A branch stands for the keys that continue in the
level below it. No root or branch has an empty level. Entries that no root leads to are copies from a bucket whose
conversion is unfinished (storage/long_key_writes.py), and are not part of the state.
"""

from zlib_ng.zlib_ng import crc32

from kvstore.member.state.encoding.checksums import FEATURE_VERSION_KEY, Damaged
from kvstore.member.state.encoding.records import META, SHORT_MAX, Buffer, key_of

TYPE_CHECKING = False  # instead of typing.TYPE_CHECKING, to save the import
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any, Final

TREE_VERSION: Final = 9
"""The feature version of format 3. Trees exist only in a database that has recorded it, so a release that cannot read
them refuses to open the file."""
HASH_BYTES: Final = 32
PART_BYTES: Final = 478
"""The length of a part. A branch then has 511 bytes, which is the longest key that LMDB accepts."""
_LEAF_BYTES_MAX: Final = HASH_BYTES + PART_BYTES


def may_have_trees(txn: Any, tables: list[Any]) -> bool:
    """Returns whether the database is in format 3."""
    return int.from_bytes(txn.get(FEATURE_VERSION_KEY, b"", tables[META]), "big") >= TREE_VERSION


def _sha256(data: bytes) -> Any:
    import hashlib  # imported lazily, because it loads OpenSSL

    return hashlib.sha256(data)


def leaf_of(key: bytes) -> bytes:
    """Returns the LMDB key of a long key's leaf."""
    at = len(key) - 1 - (len(key) - 1 - SHORT_MAX) % PART_BYTES
    digest: bytes = _sha256(key[:at]).digest()
    return digest + key[at:]


def path_of(key: bytes) -> list[bytes]:
    """Returns the LMDB keys of the branches that lead to a long key, followed by that of its leaf."""
    path: list[bytes] = []
    state = _sha256(key[:SHORT_MAX])
    for at in range(SHORT_MAX, len(key), PART_BYTES):
        part = key[at : at + PART_BYTES]
        path.append(state.digest() + part + (b"\0" if at + PART_BYTES < len(key) else b""))
        state.update(part)
    return path


def is_branch(db_key: Buffer) -> bool:
    return len(db_key) > _LEAF_BYTES_MAX


def branch_value(db_key: bytes) -> bytes:
    checksum: int = crc32(db_key)
    return checksum.to_bytes(4, "big")


def has_level(cursor: Any, digest: bytes) -> bool:
    """Returns whether the level with this hash has any entry. Moves the cursor."""
    return bool(cursor.set_range(digest)) and bytes(cursor.key()).startswith(digest)


def verify_root(cursor: Any, place: bytes) -> None:
    """Raises Damaged unless the root at `place` has a tree. `cursor` belongs to the table `long_keys`."""
    _verify_level(cursor, _sha256(place[:SHORT_MAX]).digest())


def _verify_level(cursor: Any, digest: bytes) -> None:
    if not has_level(cursor, digest):
        raise Damaged("a tree of long keys lacks entries")


def verify_entry(db_key: bytes, stored: Buffer) -> None:
    """Raises Damaged if the LMDB key of a leaf or branch does not belong to its value."""
    if is_branch(db_key):
        is_intact = bytes(stored) == branch_value(db_key)
    else:
        key = stored_key(stored)
        is_intact = len(key) > SHORT_MAX and leaf_of(key) == db_key
    if not is_intact:
        raise Damaged("an entry of a tree of long keys is stored under a different key")


def stored_key(stored: Buffer) -> bytes:
    """Like key_of(), for a record that may be corrupt. Raises Damaged."""
    try:
        return key_of(stored)
    except ValueError, IndexError:
        raise Damaged("the record of a long key cannot be decoded") from None


def tree_entries(txn: Any, table: Any, place: bytes, start: bytes = b"") -> Iterator[tuple[bytes, Buffer]]:
    """Yields (key, newest record with its check) in key order, for the tree whose root is at `place`. Omits the keys
    below `start`, whose own place must not be above `place`. Verifies the structure of the tree, but not the checks of
    the records. Raises Damaged."""
    cursor, state = txn.cursor(table), _sha256(place[:SHORT_MAX])
    path: list[bytes] = path_of(start) if start.startswith(place[:SHORT_MAX]) else []
    _verify_level(cursor, state.digest())
    # For each unfinished level from the top: the state of its hash, and the LMDB key at which the level continues.
    levels: list[tuple[Any, bytes]] = [(state, path[0] if path else state.digest())]
    while levels:
        state, first = levels.pop()
        if not cursor.set_range(first):
            continue
        depth, digest = len(levels), first[:HASH_BYTES]
        part_at = SHORT_MAX + depth * PART_BYTES
        for view, stored in cursor.iternext():
            db_key = bytes(view)
            is_in_level = db_key.startswith(digest)
            if is_in_level and not is_branch(db_key):
                key = stored_key(stored)
                if key[part_at:] != db_key[HASH_BYTES:]:
                    raise Damaged(f"the entry for {key!r} is stored under a different key")
                yield key, stored
                continue
            verify_entry(db_key, stored)  # otherwise a corrupt hash would look like the end of the level
            if is_in_level:
                below = state.copy()
                below.update(db_key[HASH_BYTES:-1])
                _verify_level(cursor, below.digest())
                is_on_path = depth + 1 < len(path) and path[depth] == db_key
                levels.append((state, db_key[:-1] + b"\1"))
                levels.append((below, path[depth + 1] if is_on_path else below.digest()))
            break
