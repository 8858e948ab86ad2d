"""Processes one batch of a bulk load. Batches share two temporary files.

    index file := entry *                       one for each version, in the order of revisions
    entry      := header of the record | start u64 | size u32 | is irregular u8
    runs file  := block *                       a run is the consecutive blocks of one batch, sorted by key
    block      := marshal of (keys, the offsets of their entries in the index file)

Start and size locate the version's KeyValue in etcd's file. An irregular KeyValue must be encoded again: a
tombstone lacks its revision, and kvstore needs the key to be the first field.

As in encoding/records.py, a record's *position* is its encoded revision, and its *remainder* is everything
after the position. A *long* key has more than SHORT_MAX bytes.
"""

import marshal
import mmap
import os
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from kvstore.etcd_db import schema
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Leaf, elements
from kvstore.member.state.encoding.checksums import checks_of, load_sums, store_sums, sum_of, sum_of_newest
from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    ANCHOR_EVERY,
    CHECKS,
    DEPTH_AT,
    FLAGS_AT,
    HISTORY,
    KEYS,
    KV_AT,
    PREVIOUS_AT,
    SHORT_MAX,
    SUB_MAX,
    main_of,
)
from kvstore.member.state.mvcc.versions import lease_of
from kvstore.member.state.storage.long_key_writes import store_long_keys
from kvstore.pb.mvccpb_pb2 import KeyValue

BLOCKS_PER_RUN = 128
_FIRST_KEY_BYTES_MAX = 2_048
"""The first key of each block is cut to this length, because the first keys of all blocks are held in memory."""
_REVISION_MAX = (1 << 63) - 1
_ENTRY = struct.Struct(f">{PREVIOUS_AT}s{KV_AT - PREVIOUS_AT}sQIB")
_UNLINKED_ENTRY = struct.Struct(f">QI{FLAGS_AT - PREVIOUS_AT}xBQIB")
"""An _ENTRY whose links are still zero: (main revision, sub revision, is tombstone, start, size, is irregular)."""
ENTRY_BYTES = _ENTRY.size
_Entry = tuple[bytes, bytes, int, int, int]
"""An unpacked _ENTRY: (position, the rest of the record's header, start, size, is irregular)."""
_KEY_TAG = 0x0A  # the protobuf tag of KeyValue.key
_MARSHAL_VERSION = 2  # later versions spend time on finding repeated objects


class Files(NamedTuple):
    """The descriptors of etcd's database, the index file and the runs file."""

    source: int
    entries: int
    runs: int


class Run(NamedTuple):
    """The result of indexing a batch: one sorted run of the external sort."""

    first: bytes  # etcd's first and last revision in the batch
    last: bytes
    entries: range  # offsets in the index file
    first_keys: list[bytes]  # the first key of each block, up to _FIRST_KEY_BYTES_MAX bytes
    offsets: list[int]  # the start of each block in the runs file, and the end of the last block


class Batches:
    """Processes batches in one process. `await_turn` blocks until all earlier batches are finished. A batch does as
    much work as possible before it calls `await_turn`, because only one batch can append at a time."""

    def __init__(
        self, files: Files, env: Any, tables: list[Any], batch_bytes: int, await_turn: Callable[[], object]
    ) -> None:
        self._files = files
        self._env = env
        self._tables = tables
        self._batch_bytes = batch_bytes
        self._await_turn = await_turn
        self._index: mmap.mmap | None = None

    def close(self) -> None:
        if self._index is not None:
            self._index.close()

    def index(self, leaves: list[Leaf], offset: int) -> Run:
        """Validates the versions in the leaves, writes their entries at `offset` in the index file, and appends
        a run to the runs file. Raises BadDatabase and DecodeError."""
        keys: list[bytes] = []
        entries: list[bytes] = []
        first = revision = b""
        kv = KeyValue()  # reusing one message saves a quarter of the time to parse
        decode, parse, pack = schema.decode_revision, kv.ParseFromString, _UNLINKED_ENTRY.pack
        with mmap.mmap(self._files.source, 0, access=mmap.ACCESS_READ) as source:
            for is_bucket, revision, start, end in elements(source, leaves, b""):
                if is_bucket:
                    raise BadDatabase(f"unexpected bucket within {schema.KEY!r}")
                first = first or revision
                main, sub, tombstone = decode(revision)
                if not 0 < main <= _REVISION_MAX or sub > SUB_MAX:
                    raise BadDatabase(f"revision {main} sub {sub} is out of range")
                value = source[start:end]
                parse(value)
                key = kv.key
                if not key:
                    continue  # the marker of a revision that `etcdutl snapshot restore --bump-revision` has set
                if not tombstone and kv.mod_revision != main:
                    raise BadDatabase(f"{key[:64]!r} of revision {kv.mod_revision} is stored at {main}")
                keys.append(key)
                entries.append(
                    pack(main, sub, tombstone, start, end - start, tombstone or value[0] != _KEY_TAG)
                )
        _write(self._files.entries, b"".join(entries), offset)
        order = sorted(range(len(keys)), key=keys.__getitem__)
        keys, entry_offsets = [keys[i] for i in order], [offset + ENTRY_BYTES * i for i in order]
        block_keys = len(keys) // BLOCKS_PER_RUN + 1
        blocks = [
            marshal.dumps((keys[i : i + block_keys], entry_offsets[i : i + block_keys]), _MARSHAL_VERSION)
            for i in range(0, len(keys), block_keys)
        ]
        self._await_turn()
        offsets = list(accumulate(map(len, blocks), initial=os.fstat(self._files.runs).st_size))
        _write(self._files.runs, b"".join(blocks), offsets[0])
        first_keys = [key[:_FIRST_KEY_BYTES_MAX] for key in keys[::block_keys]]
        return Run(
            first, revision, range(offset, offset + ENTRY_BYTES * len(keys), ENTRY_BYTES), first_keys, offsets
        )

    def keys(
        self, low: bytes, high: bytes | None, runs: list[list[int]], with_leases: bool
    ) -> tuple[int, list[tuple[int, bytes]]]:
        """Links the versions of the keys from `low` up to `high`, and stores the newest version of each key. `runs`
        holds the offsets of the blocks of each run that may have such keys. Returns the number of existing keys and,
        if `with_leases`, (lease, key) for each key that has a lease."""
        newest = self._link(self._read_runs(low, high, runs))
        count, leased_keys = 0, []
        for keys, entries in self._portions(newest):
            # Random access through a memory map would make the whole file count as this process's memory.
            positions, remainders = _records(entries, partial(os.pread, self._files.source))
            if with_leases:
                leases = map(lease_of, map(bytes.__add__, positions, remainders))
                leased_keys += [(lease, key) for lease, key in zip(leases, keys) if lease]
            records = map(b"".join, zip(positions, remainders, checks_of(zip(positions, remainders))))
            items = list(zip(keys, records))
            count += [record[FLAGS_AT] for _, record in items].count(0)
            long_records: dict[bytes, bytes] = {}
            if max(map(len, keys)) > SHORT_MAX:
                long_records = {key: record for key, record in items if len(key) > SHORT_MAX}
                items = [item for item in items if item[0] not in long_records]
            self._append({KEYS: items}, KEYS, sum_of_newest(items), long_records)
        return count, leased_keys

    def history(self, entries: range) -> None:
        """Stores the versions that these entries of the index file describe."""
        if not entries:
            return
        data = os.pread(self._files.entries, entries.stop - entries.start, entries.start)
        with mmap.mmap(self._files.source, 0, access=mmap.ACCESS_READ) as source:
            positions, remainders = _records(
                _ENTRY.iter_unpack(data), lambda size, start: source[start : start + size]
            )
        checks = list(checks_of(zip(positions, remainders)))
        self._append(
            {HISTORY: zip(positions, remainders), CHECKS: zip(positions, checks)},
            HISTORY,
            sum_of(zip(positions, remainders)),
            {},
        )

    def _read_runs(
        self, low: bytes, high: bytes | None, runs: list[list[int]]
    ) -> Iterator[Iterable[tuple[bytes, int]]]:
        """Yields, block by block, (key, offset of its index entry) for each version of the keys from `low` up
        to `high`. The versions of a key are in order."""
        for offsets in runs:
            for start, end in pairwise(offsets):
                keys, entry_offsets = marshal.loads(os.pread(self._files.runs, end - start, start))
                first, stop = bisect_left(keys, low), None if high is None else bisect_left(keys, high)
                yield zip(keys[first:stop], entry_offsets[first:stop])

    def _link(self, blocks: Iterable[Iterable[tuple[bytes, int]]]) -> dict[bytes, int]:
        """Links each entry to the previous entry of its key. Returns the offset of each key's last entry."""
        if self._index is None:
            self._index = mmap.mmap(self._files.entries, 0)
        index = self._index
        newest: dict[bytes, int] = {}
        for block in blocks:
            for key, offset in block:
                if key in newest:
                    previous = newest[key]
                    previous_header = index[previous : previous + FLAGS_AT]
                    depth, position = previous_header[DEPTH_AT], previous_header[:PREVIOUS_AT]
                    anchor = previous_header[ANCHOR_AT:DEPTH_AT] if depth else position
                    index[offset + PREVIOUS_AT : offset + DEPTH_AT] = position + anchor
                    index[offset + DEPTH_AT] = (depth + 1) % ANCHOR_EVERY
                newest[key] = offset
        return newest

    def _portions(self, newest: dict[bytes, int]) -> Iterator[tuple[list[bytes], list[_Entry]]]:
        """Yields the keys in order with their entries, in portions of bounded size."""
        assert self._index is not None
        index, keys = self._index, sorted(newest)
        entries = [_ENTRY.unpack_from(index, newest[key]) for key in keys]
        sizes = list(accumulate([size for _, _, _, size, _ in entries], initial=0))
        start = 0
        while start < len(keys):
            end = bisect_left(sizes, sizes[start] + 2 * self._batch_bytes, start + 1, len(keys))
            yield keys[start:end], entries[start:end]
            start = end

    def _append(
        self,
        rows: dict[int, Iterable[tuple[bytes, bytes]]],
        table: int,
        checksum_delta: int,
        long_records: dict[bytes, bytes],
    ) -> None:
        """Appends rows to tables in one transaction, and adds `checksum_delta` to the checksum of `table`. Also stores
        `long_records`, which maps long keys to their newest records."""
        self._await_turn()
        with self._env.begin(write=True) as txn:
            for number, items in rows.items():
                given_count, stored_count = txn.cursor(self._tables[number]).putmulti(items, append=True)
                if stored_count != given_count:
                    raise AssertionError(f"the rows of table {number} are out of order")
            sums = load_sums(txn, self._tables)
            sums[table] += checksum_delta
            store_long_keys(txn, self._tables, long_records, sums, trees=True)
            store_sums(txn, self._tables, sums)


def _records(entries: Iterable[_Entry], read: Callable[[int, int], bytes]) -> tuple[list[bytes], list[bytes]]:
    """Returns the position and the remainder of the record that each entry describes. `read(size, start)` reads from
    etcd's file."""
    positions, remainders = [], []
    for position, links, start, size, is_irregular in entries:
        value = read(size, start)
        if is_irregular:
            kv = KeyValue.FromString(value)
            if links[FLAGS_AT - PREVIOUS_AT]:
                kv = KeyValue(key=kv.key, mod_revision=main_of(position))
            value = kv.SerializeToString()
        positions.append(position)
        remainders.append(links + value)
    return positions, remainders


def _write(descriptor: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        count = os.pwrite(descriptor, view, offset)
        view, offset = view[count:], offset + count
