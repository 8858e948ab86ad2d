"""Deletes many keys in one revision, those of a range or of a lease, without holding up other writes.

    prepare() ─► turn(): keys are read, some in each turn, and again when they are written ─► apply(): placed at once

A member prepares a deletion before it is in the log (replication/large_deletions.py). That changes no state, and no
result: apply() does in pieces whatever is not done yet, while other writes wait. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from kvstore.member.state.key_ranges import Bounds, key_range, overlap
from kvstore.member.state.lessor import Lessor, keys_in_order
from kvstore.member.state.mvcc import Deleted, Keyspace
from kvstore.member.state.ranges import Pieces
from kvstore.member.state.tombstones import Tombstones
from kvstore.pb.etcdserverpb_pb2 import DeleteRangeRequest

KEYS_AT_ONCE: Final = 500
"""In one step: 1 or 2 ms."""
LARGE: Final = Bounds(2_000, 4 << 20)
"""A deletion that visits more is worth preparing: others would wait for more than 5 ms."""
DETACHED_AT_ONCE: Final = 2_500
PREPARED_MAX: Final = 256
KEPT_S: Final = 30.0
"""How long a prepared deletion waits for its log entry, which may never come."""


class Selection(NamedTuple):
    """The keys with start <= key < end (None: no end), or those of a lease."""

    start: bytes = b""
    end: bytes | None = None
    lease: int = 0


def selected_by(request: DeleteRangeRequest) -> Selection:
    start, end = key_range(request.key, request.range_end)
    return Selection(start, end)


class Preparation:
    def __init__(self, selection: Selection, keyspace: Keyspace, lessor: Lessor) -> None:
        self.selection = selection
        self._keyspace = keyspace
        self._lessor = lessor
        self.expected = 0  # log entries
        self.kept_until = 0.0
        self.restart()

    def restart(self, *, is_empty: bool = False) -> None:
        """is_empty: no key is selected at present."""
        self.tombstones = Tombstones()
        self._written: dict[bytes, None] = {}  # keys to look at again
        self._scan: Iterator[None] | None = None
        if not is_empty:
            self._scan = self._scan_lease() if self.selection.lease else self._scan_range()

    def _scan_range(self) -> Pieces[None]:
        at: bytes | None = self.selection.start
        while at is not None:
            keys, records, at = self._keyspace.existing(at, self.selection.end, KEYS_AT_ONCE)
            self.tombstones.append(keys, records)
            yield

    def _scan_lease(self) -> Pieces[None]:
        lease = self._lessor.get(self.selection.lease)
        if lease is not None:
            for some in (yield from keys_in_order(lease)).pieces():
                left = some
                while left:
                    keys = [key for key in left if key not in self._written]
                    records = self._keyspace.newest(keys)
                    self.tombstones.append(keys[: len(records)], records)
                    left = keys[len(records) :]
                    yield

    def written(self, key: bytes) -> None:
        start, end = self.selection.start, self.selection.end
        if start <= key and (end is None or key < end):
            self._written[key] = None

    @property
    def is_ready(self) -> bool:
        """Whether at most one step is left."""
        return self._scan is None and len(self._written) <= KEYS_AT_ONCE

    @property
    def is_done(self) -> bool:
        return self._scan is None and not self._written

    def step(self) -> None:
        if self._scan is not None:
            if next(self._scan, True):
                self._scan = None
            return
        for _ in range(min(KEYS_AT_ONCE, len(self._written))):
            key = self._written.popitem()[0]
            self.tombstones.discard(key)
            latest = self._keyspace.current(key)
            if latest is not None and latest.version and self.selection.lease in (0, latest.lease):
                self.tombstones.add(key, latest.record)
            if self._keyspace.has_read_much():
                return

    def shares_keys_with(self, placed: Tombstones) -> bool:
        """May be true where it does not."""
        start, end, lease = self.selection
        return lease in placed.lease_counts if lease else overlap((start, end), placed.key_range)


class Deletions:
    def __init__(
        self, keyspace: Keyspace, lessor: Lessor, on_deleted: Callable[[Deleted], None], bytes_max: int
    ) -> None:
        """on_deleted: called instead of the key space's listener. bytes_max: of memory, for all that are prepared."""
        self._keyspace = keyspace
        self._lessor = lessor
        self._on_deleted = on_deleted
        self._bytes_max = bytes_max
        self._prepared: dict[Selection, Preparation] = {}
        self._unused: list[Tombstones] = []  # whose memory is not freed yet
        self.is_idle = True
        """turn() has nothing to do."""

    def is_large(self, selection: Selection) -> bool:
        if not selection.lease:
            return self._keyspace.has_more_than(LARGE, selection.start, selection.end)
        lease = self._lessor.get(selection.lease)
        return lease is not None and (
            len(lease.keys) > (LARGE.keys_max or 0)
            or self._keyspace.estimated_bytes(lease.keys) > LARGE.bytes_max
        )

    # Before the log entry

    def prepare(self, selection: Selection, now: float) -> None:
        """Expects one more log entry that deletes these keys. turn() does the work."""
        if selection not in self._prepared:
            if len(self._prepared) >= PREPARED_MAX:
                self._drop(next(iter(self._prepared)))
            self._prepared[selection] = Preparation(selection, self._keyspace, self._lessor)
        self._prepared[selection].expected += 1
        self._prepared[selection].kept_until = now + KEPT_S
        self._keyspace.on_write = self._written
        self.is_idle = False

    def is_ready(self, selection: Selection) -> bool:
        """Whether there is nothing to wait for: it is prepared, or will not be."""
        return selection not in self._prepared or self._prepared[selection].is_ready

    def turn(self, now: float) -> bool:
        """Does one step. True: there is more to do. Not to be called while a command has written in part."""
        if self._keyspace.settle_counts():
            return True
        if self._unused and self._unused[-1].free_some():
            self._unused.pop()
        for selection, each in list(self._prepared.items()):
            if not each.is_ready:
                each.kept_until = now + KEPT_S
            elif now > each.kept_until:
                self._drop(selection)
        unfinished = [each for each in self._prepared.values() if not each.is_done]
        if unfinished:
            # One that is ready gets a few keys in every turn, and would leave no step to the others.
            next((each for each in unfinished if not each.is_ready), unfinished[0]).step()
            if sum([each.tombstones.memory_bytes for each in self._prepared.values()]) > self._bytes_max:
                self._drop(next(reversed(self._prepared)))
        self.is_idle = not (self._prepared or self._unused)
        return bool(unfinished or self._unused)

    def _written(self, key: bytes) -> None:
        for each in self._prepared.values():
            each.written(key)

    def _drop(self, selection: Selection) -> None:
        self._unused.append(self._prepared.pop(selection).tombstones)
        if not self._prepared:
            self._keyspace.on_write = None

    # The log entry

    def apply(self, selection: Selection) -> Pieces[Deleted | None]:
        """Deletes the selected keys, and detaches them from their leases. None: there are none."""
        taken = self._prepared.pop(selection, None) or Preparation(selection, self._keyspace, self._lessor)
        while not taken.is_done:
            taken.step()
            if not taken.is_done:
                yield
        tombstones = taken.tombstones
        deleted = self._keyspace.delete_many(tombstones) if tombstones.count else None
        if deleted is not None:
            self._on_deleted(deleted)
            self.is_idle = False
            for each in self._prepared.values():
                if each.shares_keys_with(tombstones):
                    self._unused.append(each.tombstones)
                    each.restart()
        taken.expected -= 1
        if taken.expected > 0:  # a client has asked again, for example
            taken.restart(is_empty=True)
            self._prepared[selection] = taken
        self._keyspace.on_write = self._written if self._prepared else None
        yield from self._detach(tombstones)
        return deleted

    def _detach(self, tombstones: Tombstones) -> Pieces[None]:
        """Visits no key of a lease that loses all."""
        counts, some_stay = iter(tombstones.lease_counts.items()), False
        while some := list(islice(counts, DETACHED_AT_ONCE)):
            for lease_id, count in some:
                lease = self._lessor.get(lease_id)
                if lease is not None and len(lease.keys) == count:
                    tombstones.garbage.append(lease.keys)
                    lease.keys = {}
                else:
                    some_stay = True
            if len(tombstones.lease_counts) > DETACHED_AT_ONCE:
                yield
        for block in tombstones.blocks if some_stay else ():
            for key, lease_id in block.leases.items():
                self._lessor.detach(lease_id, key)
            if block.leases:
                yield
