"""The key space: the versions of all keys, the current revision, and reads at any revision that is not compacted.

Committed versions are read through a Reader, newer ones are in the WriteBuffer. Invariants:
  1. `revision` never decreases. It grows by one for each command that changed something, and never otherwise. The
     changes of one command share a revision and have sub-revisions in their order.
  2. A key has at most one version per revision (kvstore/member/state/checks.py refuses requests that would create two).
  3. compact_revision <= revision. Revisions below compact_revision cannot be read.
  4. Which revisions can be asked for depends on these two only, never on the progress of physical compaction, which
     differs between members. Who reads at a revision holds it, so that it stays when it is compacted meanwhile.
  5. While a command is suspended, reads see nothing of its changes: they are above `revision`.
"""

from __future__ import annotations

import contextlib
import re
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from kvstore.member.state.key_counts import KeyCounts
from kvstore.member.state.key_ranges import UNBOUNDED, Bounds, KeyRange
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.protobuf import PAIR_HEADS, varint
from kvstore.member.state.quotas import Quotas, size_of
from kvstore.member.state.reader import Reader
from kvstore.member.state.records import (
    ANCHOR_AT,
    ANCHOR_EVERY,
    DEPTH_AND_FLAGS,
    DEPTH_AT,
    FLAGS_AT,
    KV_AT,
    NO_REVISION,
    PREVIOUS_AT,
    REVISION,
    SHORT_MAX,
    TOMBSTONE,
    Buffer,
    LongKeys,
    bound,
    version_at,
)
from kvstore.member.state.tombstones import Tombstones, links_after, tombstones_of
from kvstore.member.state.write_buffer import Latest, WriteBuffer
from kvstore.pb.mvccpb_pb2 import KeyValue

# Called with revision, key, KeyValue bytes, those of the previous version (None for a creation), and whether it is a
# delete.
Listener = Callable[[int, bytes, bytes, bytes | None, bool], None]
UNDONE_MAX: Final = 2_000
"""A past revision is counted from the current counts if there are at most this many changes in between. Each takes 2
us."""
UNDONE_BYTES_MAX: Final = 1 << 20
PAST_COUNTS_MAX: Final = 4
CHANGES_AT_ONCE: Final = 200
READ_BYTES_MAX: Final = 512 << 10
"""Of the records that one step of a long work reads, however few they are: a millisecond."""
SAMPLED_KEYS: Final = 4
UNBOUNDED_KEYS: Final = 1 << 62
UNSTORED_MAX: Final = 500
"""If the write buffer has more keys of a range than this, it should be stored soon, for the next reader."""
_DEPTH_MASK: Final = ANCHOR_EVERY - 1
_pack: Final = REVISION.pack
# Creates a named tuple without the Python call of its class: 0.12 us instead of 0.23.
_new: Final = tuple.__new__
_NEVER: Final = 3 * NO_REVISION + DEPTH_AND_FLAGS[0][TOMBSTONE]
_FIRST: Final = NO_REVISION + NO_REVISION + DEPTH_AND_FLAGS[0][0]
_CONTINUED: Final = [bytes((low | 0x80,)) for low in range(0x80)]
"""The low 7 bits of a varint as a byte that is followed by others."""
_KEY, _CREATE_REVISION, _MOD_REVISION, _VERSION, _VALUE, _LEASE = (
    b"\x0a",
    b"\x10",
    b"\x18",
    b"\x20",
    b"\x2a",
    b"\x30",
)
"""The tags of KeyValue's fields, in the order in which protobuf writes them."""
_LEASE_AT_END: Final = re.compile(_LEASE + rb"[\x80-\xff]*[\x00-\x7f]\Z").search
_LEASE_BYTES_MAX: Final = 11
_TAGS: Final = _KEY + _CREATE_REVISION + _MOD_REVISION  # the tags in Latest.head


class Deleted(NamedTuple):
    """Where the tombstones of a large deletion are in the history, and a range that has all their keys."""

    revision: int
    first: int  # sub-revision
    size: int
    keys: KeyRange


class Keyspace:
    def __init__(
        self,
        store: Reader,
        write_buffer: WriteBuffer,
        *,
        revision: int,
        compact_revision: int,
        key_count: int = 0,
        meter: StateMeter | None = None,
    ) -> None:
        self.revision = revision
        self.key_count = key_count  # number of existing keys
        self.meter = meter or StateMeter()
        self.compact_revision = compact_revision
        self.bytes_left = READ_BYTES_MAX
        """Of single records, that the current step may read."""
        self.committed_revision = revision  # up to which the store has everything
        self.listener: Listener | None = None
        self.on_write: Callable[[bytes], None] | None = None
        """Called with each key that put() and delete() write."""
        self.quotas: Quotas | None = None  # None without quotas
        self.garbage: list[list[Any]] = []
        """Left by reads, and freed one list in each turn."""
        self._store = store
        self._write_buffer = write_buffer
        self._counts: KeyCounts | None = None  # created by the first count
        self._past_counts: OrderedDict[int, KeyCounts] = OrderedDict()
        """Cached values by revision, the most recently used last."""
        self._sub = 0  # sub-revision of the current command's next change
        self._hides = False  # a suspended command has changed something
        self._held: dict[int, int] = {}  # revision -> how many read it
        self._high_of, self._high = -1, b""  # cached varint bytes that 128 revisions in a row share

    # Writing: any number of put() and delete(), then end()

    def put(self, key: bytes, value: bytes, lease: int, before: Latest | None) -> None:
        """before: current(key), which the caller has looked up anyway."""
        if self.quotas is not None:
            self.quotas.put(key, len(value), before)
        main, sub = self.revision + 1, self._sub
        self._sub = sub + 1
        if main >> 7 != self._high_of:
            self._high_of = main >> 7
            self._high = varint(self._high_of)
        mod = _CONTINUED[main & 0x7F] + self._high if main > 0x7F else varint(main)
        if before is None:
            links = _FIRST
            is_new = True
        else:
            old, create, version, _, head = before
            depth, own = old[DEPTH_AT], old[:12]
            anchor = old[ANCHOR_AT:DEPTH_AT] if depth else own
            links = own + anchor + DEPTH_AND_FLAGS[depth + 1 & _DEPTH_MASK][0]
            is_new = not version
        if is_new:
            self.key_count += 1
            if self._counts is not None:
                self._counts.added(key)
            create, version = main, 1
            head = b"".join((_KEY, varint(len(key)), key, _CREATE_REVISION, mod, _MOD_REVISION))
        else:
            version += 1
        # One copy of the value, which may be large.
        value_head = _VALUE + varint(len(value)) if value else b""
        tail = _LEASE + varint(lease) if lease else b""
        number = varint(version)
        record = b"".join((_pack(main, sub), links, head, mod, _VERSION, number, value_head, value, tail))
        self._write_buffer.filling.add(key, _new(Latest, (record, create, version, lease, head)))
        if self.on_write is not None:
            self.on_write(key)
        if self.listener is not None:
            previous = before.record[KV_AT:] if before is not None and before.version else None
            self.listener(main, key, record[KV_AT:], previous, False)

    def delete(self, keys: list[bytes], records: Sequence[bytes]) -> None:
        """Writes a tombstone for each key. keys: in order. records: the newest of each, which are no tombstones."""
        main = self.revision + 1
        tombstones = tombstones_of(keys, [links_after(old) for old in records], main, self._sub)
        self._write_buffer.filling.add_tombstones(keys, tombstones)
        self._removed(keys, lambda start, stop: sum(map(size_of, records[start:stop])))
        if self._counts is not None:
            self._counts.removed(keys)
        if self.on_write is not None:
            for key in keys:
                self.on_write(key)
        if self.listener is not None:
            for key, old, tombstone in zip(keys, records, tombstones, strict=True):
                self.listener(main, key, tombstone[KV_AT:], old[KV_AT:], True)

    def delete_many(self, tombstones: Tombstones) -> Deleted:
        """As delete(), without a step for each key. So it calls neither on_write nor the listener."""
        tombstones.place(self.revision + 1, self._sub)
        self._write_buffer.add(tombstones)
        for block in tombstones.blocks:
            self._removed(block.keys, block.size_of)
            if self._counts is not None:
                self._counts.removed_later(block.keys)
        return Deleted(tombstones.revision, tombstones.first, tombstones.count, tombstones.key_range)

    def _removed(self, keys: list[bytes], size_between: Callable[[int, int], int]) -> None:
        self._sub += len(keys)
        self.key_count -= len(keys)
        if self.quotas is not None:
            self.quotas.delete(keys, size_between)

    @property
    def changing(self) -> bool:
        """Whether the current command has changed something. Its reads are then at revision + 1."""
        return self._sub > 0

    @property
    def read_revision(self) -> int:
        return self.revision + 1 if self._sub and not self._hides else self.revision

    def suspend(self) -> None:
        """Others may read until resume(), and see the state before the current command."""
        self._hides = self._sub > 0

    def resume(self) -> None:
        self._hides = False

    def end(self) -> int:
        """Ends a command and returns the revision after it."""
        if self._sub:
            self.revision += 1
            self._sub = 0
        return self.revision

    # Reading

    def hold(self, revision: int) -> None:
        """Keeps what can be read at this revision and later ones, until release(), even if it is compacted
        meanwhile."""
        self._held[revision] = self._held.get(revision, 0) + 1

    def release(self, revision: int) -> None:
        self._held[revision] -= 1
        if not self._held[revision]:
            del self._held[revision]

    @property
    def removable_revision(self) -> int:
        """Superseded versions may be removed up to here."""
        return min(self.committed_revision, *self._held) if self._held else self.committed_revision

    def begin_step(self) -> None:
        self.bytes_left = READ_BYTES_MAX

    def has_read_much(self) -> bool:
        """Whether a step that reads key after key should end, because their values are large. Begins the next one."""
        if self.bytes_left > 0:
            return False
        self.begin_step()
        return True

    def has_large_values(self) -> bool:
        """Of those that are stored."""
        return self._store.has_large_values()

    def newest(self, keys: list[bytes]) -> list[bytes]:
        """The newest records of keys that exist. Only of the first ones if they are large."""
        found = self._write_buffer.latest_of(keys)
        if self._store.has_large_values():
            # Not a generator expression, which mypyc would turn into a list.
            each = map(lambda key: found.get(key) or self._store.latest_of([key])[key], keys)  # noqa: C417
            records = some_of(each, len(keys), READ_BYTES_MAX)[0]
        else:
            found |= self._store.latest_of([key for key in keys if key not in found])
            records = [found[key] for key in keys]
        self.bytes_left -= sum(map(len, records))
        return records

    def estimated_bytes(self, keys: Collection[bytes]) -> int:
        """Of their stored records, from a sample. 0 if they are few, or no values are large."""
        if len(keys) <= SAMPLED_KEYS or not self._store.has_large_values():
            return 0
        return sum(map(self._store.size_of, islice(keys, SAMPLED_KEYS))) * len(keys) // SAMPLED_KEYS

    def current(self, key: bytes) -> Latest | None:
        """The newest version, which may be a tombstone (version 0)."""
        found = self._write_buffer.latest(key)
        if found is not None:
            return found
        record = self._store.latest(key)
        if record is None:
            return None
        self.bytes_left -= len(record)
        return decoded(record)

    def get(self, key: bytes, revision: int | None = None) -> Buffer | None:
        """The KeyValue bytes of a key at a revision (None: newest). None if it does not exist."""
        if self._hides and revision is None:
            revision = self.revision
        found = self._write_buffer.latest(key)
        record: Buffer | None = self._store.latest(key) if found is None else found.record
        if record is not None and revision is not None:
            record = version_at(record, bound(revision), self.version)
        if record is None or record[FLAGS_AT]:
            return None
        self.bytes_left -= len(record)
        return record[KV_AT:]

    def scan(
        self, start: bytes, end: bytes | None, revision: int | None = None
    ) -> Iterator[tuple[bytes, Buffer]]:
        """(key, record) of each key that exists at a revision, in key order. Valid until the next write or turn."""
        if self._hides and revision is None:
            revision = self.revision
        highest = None if revision is None else bound(revision)
        for key, record in self._newest(start, end):
            found = record if highest is None else self.as_of(record, highest)
            if not found[FLAGS_AT]:
                yield key, found

    def first_fields(
        self,
        start: bytes,
        end: bytes | None,
        limit: int,
        revision: int | None = None,
        bounds: Bounds = UNBOUNDED,
    ) -> tuple[list[Buffer], bytes | None]:
        """The first `limit` keys (0: all) at a revision (None: now) in order, fewer if the bounds are reached; and the
        key where to continue, None if there are no more. Each key is two items, which together are a field `kvs` of a
        RangeResponse: its head, and the encoded KeyValue."""
        if self._hides and revision is None:
            revision = self.revision
        highest = None if revision is None else bound(revision)
        if len(start) <= SHORT_MAX:
            unstored: list[tuple[bytes, Buffer]] = list(
                islice(self._write_buffer.items(start, end), UNSTORED_MAX + 1)
            )
            unstored_bytes = sum([len(record) for _, record in unstored])
            if len(unstored) <= UNSTORED_MAX and unstored_bytes <= bounds.bytes_max // 4:
                with contextlib.suppress(LongKeys):
                    if highest is not None:
                        unstored = [(key, self.as_of(record, highest)) for key, record in unstored]
                        if revision is not None and revision >= self.committed_revision:
                            highest = None  # the store has nothing later
                    pairs = self._store.first(start, end, limit, bounds, highest, self.as_of)
                    pairs.update(unstored, min(limit or UNBOUNDED_KEYS, bounds.keys_max or UNBOUNDED_KEYS))
                    return pairs.fields, pairs.rest
            self._write_buffer.is_urgent = True
        fields: list[Buffer] = []
        left, newest = bounds.bytes_max, self._newest(start, end)
        highest = None if revision is None else bound(revision)
        for key, record in islice(newest, bounds.keys_max):
            at = record if highest is None else self.as_of(record, highest)
            if at[FLAGS_AT]:
                continue
            kv = at[KV_AT:]
            size = len(kv)
            fields += PAIR_HEADS[size], kv
            left -= size
            if left <= 0 or len(fields) == 2 * limit:
                return fields, key + b"\0"
        following = next(newest, None)
        return fields, None if following is None else following[0]

    def as_of(self, record: Buffer, highest: bytes) -> Buffer:
        """The version at or below a position, from the key's newest record; a tombstone if there was none."""
        if bytes(record[:12]) <= highest:
            return record
        return version_at(record, highest, self.version) or _NEVER

    def stored_keys_max(self) -> int:
        """An upper limit for the number of keys to visit, including deleted ones that are not removed yet."""
        return self._store.places() + self._write_buffer.record_count

    def count(self, start: bytes, end: bytes | None, revision: int | None = None) -> int:
        """The number of keys with start <= key < end at a revision (None: now)."""

        def keys_in(first: bytes, last: bytes | None) -> Iterator[bytes]:
            return (key for key, exists in self._look(revision, first, last) if exists)

        return self._counts_at(revision).count(start, end, keys_in)

    def learn(self, start: bytes, end: bytes | None, revision: int | None, keys_max: int) -> bytes | None:
        """Prepares a fast count() by visiting up to keys_max keys. Returns where to continue, None at the end. Needed
        because a range may have millions of keys, and every page of a listing includes the total count."""
        return self._counts_at(revision).learn(start, end, partial(self._look, revision), keys_max)

    def _look(self, revision: int | None, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bool]]:
        """(key, whether it exists at a revision). Copies no large value."""
        if self._hides and revision is None:
            revision = self.revision
        highest = None if revision is None else bound(revision)
        for key, record in self._newest(start, end, to_count=True):
            yield key, not (record if highest is None else self.as_of(record, highest))[FLAGS_AT]

    def settle_counts(self) -> bool:
        """Takes some keys of delete_many() off the counts. Returns whether there were any."""
        return self._counts is not None and self._counts.settle_some()

    def _counts_at(self, revision: int | None) -> KeyCounts:
        """For a past revision: the current counts with later changes undone, if there are at most UNDONE_MAX; otherwise
        empty counts. They are cached, because all pages of a listing use the revision of the first."""
        if self._counts is None:
            self._counts = KeyCounts()
        if revision is None:
            revision = self.read_revision
        if revision == self.read_revision and not self._hides:
            return self._counts
        counts = self._past_counts.get(revision)
        if counts is None:
            later, is_cut = some_of(self.history(revision + 1), UNDONE_MAX + 1, UNDONE_BYTES_MAX)
            if is_cut:
                counts = KeyCounts()
            else:
                counts = self._counts.copy()
                _undo(counts, later)
            self._past_counts[revision] = counts
            if len(self._past_counts) > PAST_COUNTS_MAX:
                self._past_counts.popitem(last=False)
        self._past_counts.move_to_end(revision)
        return counts

    def existing(
        self, start: bytes, end: bytes | None, keys_max: int
    ) -> tuple[list[bytes], list[bytes], bytes | None]:
        """Those of the next keys_max keys that exist (fewer if they are large), their newest records, and the key where
        to continue: None at the end."""
        keys: list[bytes] = []
        records: list[bytes] = []
        size = 0
        for visited, (key, record) in enumerate(self._newest(start, end)):
            if visited == keys_max or size >= READ_BYTES_MAX:
                return keys, records, key
            if not record[FLAGS_AT]:
                keys.append(key)
                records.append(bytes(record))
                size += len(record)
        return keys, records, None

    def has_more_than(self, bounds: Bounds, start: bytes, end: bytes | None) -> bool:
        """Whether a range has more to visit. Deleted keys count until they are compacted."""
        newest = self._newest(start, end, to_count=True)
        sizes = accumulate(map(len, map(itemgetter(1), islice(newest, bounds.keys_max))))
        return any(size > bounds.bytes_max for size in sizes) or next(newest, None) is not None

    def version(self, position: bytes) -> bytes | None:
        """The record at a position; None if it has been removed."""
        if int.from_bytes(position[:8], "big") > self.committed_revision:
            return self._write_buffer.version(position)
        return self._store.version(position)

    def history(self, revision: int, sub: int = 0) -> Iterator[bytes]:
        """All records from a revision and sub-revision on, in order. May include versions that compaction will remove,
        and the changes of a suspended command."""
        position = _pack(revision, sub)
        if revision <= self.committed_revision:
            for own, rest in self._store.history(position):
                yield b"".join((own, rest))
        yield from self._write_buffer.history(position)

    def changes(self, after: bytes, now: int) -> Iterator[tuple[list[bytes], bool]]:
        """The records after a position, up to a revision that is held: at most a few hundred at a time, and whether
        more may follow. Others may write in between."""
        highest, has_more = bound(now), True
        while has_more:
            following = (int.from_bytes(after, "big") + 1).to_bytes(REVISION.size, "big")
            records, has_more = some_of(
                self.history(*REVISION.unpack(following)), CHANGES_AT_ONCE, READ_BYTES_MAX
            )
            while records and records[-1][:12] > highest:
                records.pop()
                has_more = False
            yield records, has_more
            if has_more:
                after = records[-1][:12]

    def tombstones(self, deleted: Deleted) -> Iterator[bytes]:
        """Their records. The revision before must be held. Others may write in between."""
        end = deleted.first + deleted.size
        for sub in range(deleted.first, end, CHANGES_AT_ONCE):
            yield from list(islice(self.history(deleted.revision, sub), min(CHANGES_AT_ONCE, end - sub)))

    def replaced_by(self, tombstone: bytes) -> bytes:
        """KeyValue bytes of the version before one of tombstones()."""
        found = self.version(tombstone[PREVIOUS_AT:ANCHOR_AT])
        assert found is not None, "a version that is held has been removed"
        return found[KV_AT:]

    def before(self, record: bytes) -> bytes | None:
        """KeyValue bytes of the version that `record` replaced (etcd's prev_kv). None for a creation, or if the
        revision before is compacted."""
        position = record[PREVIOUS_AT:ANCHOR_AT]
        if position == NO_REVISION or int.from_bytes(record[:8], "big") <= self.compact_revision:
            return None
        found = self.version(position)
        return None if found is None or found[FLAGS_AT] else found[KV_AT:]

    def _newest(
        self, start: bytes, end: bytes | None, *, to_count: bool = False
    ) -> Iterator[tuple[bytes, Buffer]]:
        """(key, newest record) in order, including tombstones, merged from the write buffer and the store."""
        upper = self._write_buffer.items(start, end)
        above = next(upper, None)
        stored = self._store.keys(start, end, to_count=to_count)
        return stored if above is None else _merged(above, upper, stored)


def some_of(records: Iterable[bytes], count_max: int, bytes_max: int) -> tuple[list[bytes], bool]:
    """The first ones, up to the one that reaches a limit, and whether one does."""
    found: list[bytes] = []
    for record in records:
        found.append(record)
        bytes_max -= len(record)
        if bytes_max <= 0 or len(found) >= count_max:
            return found, True
    return found, False


def _merged(
    above: tuple[bytes, Buffer] | None,
    upper: Iterator[tuple[bytes, Buffer]],
    stored: Iterator[tuple[bytes, Buffer]],
) -> Iterator[tuple[bytes, Buffer]]:
    """above: the first of the write buffer; upper: the rest of it."""
    for key, record in stored:
        while above is not None and above[0] < key:
            yield above
            above = next(upper, None)
        if above is not None and above[0] == key:
            yield above
            above = next(upper, None)
        else:
            yield key, record
    if above is not None:
        yield above
        yield from upper


def _undo(counts: KeyCounts, records: Iterable[bytes]) -> None:
    """Removes the latest changes from counts. records: of these changes, the oldest first."""
    was_there: dict[bytes, bool] = {}
    is_there: dict[bytes, bool] = {}
    for record in records:
        kv = KeyValue.FromString(record[KV_AT:])
        is_put = not record[FLAGS_AT]
        existed = kv.version > 1 or not is_put  # a tombstone never follows another one
        was_there.setdefault(kv.key, existed)
        is_there[kv.key] = is_put
    for key, was in was_there.items():
        if was and not is_there[key]:
            counts.added(key)
        elif is_there[key] and not was:
            counts.removed([key])


def lease_of(record: bytes) -> int:
    """The lease that a version is attached to, or 0. Looks first whether that field may be at the end, because parsing
    takes three times as long."""
    if _LEASE_AT_END(record, len(record) - _LEASE_BYTES_MAX) is None:
        return 0
    return KeyValue.FromString(record[KV_AT:]).lease


def decoded(record: bytes) -> Latest:
    if record[FLAGS_AT]:
        return Latest(record, 0, 0, 0, b"")
    kv = KeyValue.FromString(record[KV_AT:])
    create, key_size = kv.create_revision, len(kv.key)
    numbers = (key_size.bit_length() + 6) // 7 + (create.bit_length() + 6) // 7  # size of their varints
    return Latest(
        record, create, kv.version, kv.lease, record[KV_AT : KV_AT + len(_TAGS) + key_size + numbers]
    )
