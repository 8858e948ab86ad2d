"""The tombstones of a large deletion. They are collected while other writes continue (apply/deletions.py), so their
revision is not known yet. place() assigns the revision to all tombstones in one step, and each record is built when it
is read. Pure."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate, count
from typing import Final

from kvstore.member.state.encoding.key_ranges import KeyRange
from kvstore.member.state.encoding.protobuf import field, varint
from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    ANCHOR_EVERY,
    DEPTH_AND_FLAGS,
    DEPTH_AT,
    KV_AT,
    POSITION_SIZE,
    REVISION,
    TOMBSTONE,
)
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.scheduler import Container

KEY_OVERHEAD_BYTES: Final = 160
"""The memory overhead per key, in bytes."""
_KEY, _MOD_REVISION = b"\x0a", b"\x18"  # the tags of these fields in KeyValue
_TOMBSTONE_DEPTH_AND_FLAGS: Final = [
    DEPTH_AND_FLAGS[(depth + 1) % ANCHOR_EVERY][TOMBSTONE] for depth in range(ANCHOR_EVERY)
]
"""The depth and flags of a tombstone, indexed by the depth of the previous version. The depth counts a key's versions
modulo ANCHOR_EVERY, and an anchor is a version with depth 0 (encoding/records.py)."""


def links_after(old: bytes) -> bytes:
    """Returns the links of a tombstone that replaces the record `old`. A record is laid out as `position | previous |
    anchor | depth | flags | KeyValue`, and its links are the four fields in the middle."""
    previous, depth = old[:POSITION_SIZE], old[DEPTH_AT]
    return b"".join(
        (previous, old[ANCHOR_AT:DEPTH_AT] if depth else previous, _TOMBSTONE_DEPTH_AND_FLAGS[depth])
    )


def tombstones_of(keys: list[bytes], links: list[bytes], revision: int, first: int) -> list[bytes]:
    """Builds the tombstone records of the keys, with sub-revisions starting at `first`."""
    mod_revision_field, pack = _MOD_REVISION + varint(revision), REVISION.pack
    return [
        b"".join((pack(revision, sub), link, field(_KEY, key), mod_revision_field))
        for sub, link, key in zip(count(first), links, keys)
    ]


class Block:
    """A run of consecutive keys, with their sizes, their leases and their links. A key's links are the header fields of
    its tombstone that refer to earlier versions (see links_after())."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.links: list[bytes] = []
        self.sizes: array[int] = array("I")  # the size of each key with its value, for quotas
        self.size = 0  # the sum of `sizes`
        self.leases: dict[bytes, int] = {}  # key -> lease, for keys that have one

    def size_of(self, start: int, stop: int) -> int:
        return self.size if stop - start == len(self.keys) else sum(self.sizes[start:stop])


class Tombstones:
    """The sorted keys of one large deletion. append(), add() and discard() may be called only before place(), and the
    read methods only after it. After place(), another thread may also read."""

    def __init__(self, block_keys: int) -> None:
        """Keys are kept in blocks of about `block_keys` keys, because growing a longer list would take too long for one
        scheduler step."""
        self._block_keys = block_keys
        self.blocks = [Block()]
        self._lower_bounds = [b""]  # for each block, a lower bound of its keys
        self._starts: list[int] = []  # how many keys are before each block
        self.count = 0
        self.key_bytes = 0
        self.lease_counts: dict[int, int] = {}  # lease -> how many of the keys it has
        self.revision = 0
        self.first = 0  # the sub-revision of the first tombstone

    def append(self, keys: list[bytes], records: list[bytes]) -> None:
        """Appends sorted `keys` that are greater than all existing keys. `records` has the newest record of each key,
        which must not be a tombstone."""
        if keys and len(self.blocks[-1].keys) >= self._block_keys:
            self.blocks.append(Block())
            self._lower_bounds.append(keys[0])
        block = self.blocks[-1]
        for key, record in zip(keys, records):
            self._insert(block, len(block.keys), key, record)

    def add(self, key: bytes, record: bytes) -> None:
        """Inserts a key that is not present yet."""
        block = self.blocks[bisect_right(self._lower_bounds, key) - 1]
        self._insert(block, bisect_left(block.keys, key), key, record)

    def _insert(self, block: Block, at: int, key: bytes, record: bytes) -> None:
        pair = KeyValue.FromString(record[KV_AT:])
        size, lease = len(key) + len(pair.value), pair.lease
        block.keys.insert(at, key)
        block.links.insert(at, links_after(record))
        block.sizes.insert(at, size)
        block.size += size
        self.count += 1
        self.key_bytes += len(key)
        if lease:
            block.leases[key] = lease
            self.lease_counts[lease] = self.lease_counts.get(lease, 0) + 1

    def discard(self, key: bytes) -> None:
        block = self.blocks[bisect_right(self._lower_bounds, key) - 1]
        at = bisect_left(block.keys, key)
        if at == len(block.keys) or block.keys[at] != key:
            return
        del block.keys[at]
        del block.links[at]
        block.size -= block.sizes.pop(at)
        self.count -= 1
        self.key_bytes -= len(key)
        if lease := block.leases.pop(key, 0):
            self.lease_counts[lease] -= 1
            if not self.lease_counts[lease]:
                del self.lease_counts[lease]

    def place(self, revision: int, first: int) -> None:
        """Assigns the tombstones their revision, and sub-revisions starting at `first`. There must be at least one
        tombstone."""
        self.revision, self.first = revision, first
        self.blocks = [block for block in self.blocks if block.keys]
        self._lower_bounds = [block.keys[0] for block in self.blocks]
        self._starts = [0, *accumulate([len(block.keys) for block in self.blocks])]

    @property
    def key_range(self) -> KeyRange:
        return self._lower_bounds[0], self.blocks[-1].keys[-1] + b"\0"

    @property
    def record_bytes(self) -> int:
        """The estimated total size of the records."""
        return self.key_bytes + self.count * (KV_AT + 8)

    @property
    def memory_bytes(self) -> int:
        return self.key_bytes + self.count * KEY_OVERHEAD_BYTES

    def get(self, key: bytes) -> bytes | None:
        block_index = bisect_right(self._lower_bounds, key) - 1
        if block_index < 0:
            return None
        block = self.blocks[block_index]
        at = bisect_left(block.keys, key)
        if at == len(block.keys) or block.keys[at] != key:
            return None
        sub = self.first + self._starts[block_index] + at
        return tombstones_of([key], [block.links[at]], self.revision, sub)[0]

    def keys(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        for block_index in range(max(0, bisect_right(self._lower_bounds, start) - 1), len(self.blocks)):
            keys = self.blocks[block_index].keys
            stop = len(keys) if end is None else bisect_left(keys, end)
            for at in range(bisect_left(keys, start), stop):
                yield keys[at]
            if stop < len(keys):
                return

    def below(self, position: bytes) -> int:
        """Returns the number of tombstones before a position in the history."""
        revision, sub = REVISION.unpack(position)
        if revision != self.revision:
            return 0 if revision < self.revision else self.count
        return int(min(max(0, sub - self.first), self.count))

    def between(self, start: int, stop: int) -> tuple[list[bytes], list[bytes], dict[bytes, int]]:
        """Returns the keys, the records and the leases by key of the tombstones [start, stop)."""
        keys: list[bytes] = []
        links: list[bytes] = []
        leases: dict[bytes, int] = {}
        for block_index in range(bisect_right(self._starts, start) - 1, len(self.blocks)):
            block, block_start = self.blocks[block_index], self._starts[block_index]
            if block_start >= stop:
                break
            block_keys = block.keys[max(0, start - block_start) : stop - block_start]
            keys += block_keys
            links += block.links[max(0, start - block_start) : stop - block_start]
            if block.leases:
                leases.update([(key, block.leases[key]) for key in block_keys if key in block.leases])
        return keys, tombstones_of(keys, links, self.revision, self.first + start), leases

    def records(self, start: int) -> Iterator[bytes]:
        """Yields the tombstone records, starting at index `start`."""
        for block, block_start in zip(self.blocks, self._starts):
            for at in range(max(0, start - block_start), len(block.keys)):
                yield tombstones_of(
                    [block.keys[at]], [block.links[at]], self.revision, self.first + block_start + at
                )[0]

    def containers(self) -> list[Container]:
        """Returns what Scheduler.free() should empty."""
        return [container for block in self.blocks for container in (block.keys, block.links, block.leases)]
