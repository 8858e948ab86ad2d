"""Deletes many keys in one revision, those of a range or of a lease, without holding up other writes.

    prepare() ─► turn(): keys are read, some in each turn, and again when they are written ─► apply(): placed at once

A member prepares a deletion before it is in the log (replication/large_deletions.py). That changes no state, and no
result: apply() does in steps whatever is not done yet, while other writes wait. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvstore.member.state.encoding.key_ranges import Bounds, key_range, overlap
from kvstore.member.state.lessor import Lessor, keys_in_order
from kvstore.member.state.mvcc.keyspace import Deleted, Keyspace
from kvstore.member.state.storage.tombstones import Tombstones
from kvstore.pb.etcdserverpb_pb2 import DeleteRangeRequest
from kvstore.shared.scheduler import Container, Job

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
        self.tombstones = Tombstones(self._keyspace.budget.bulk_items)
        self._written: dict[bytes, None] = {}  # keys to look at again
        self._scan: Iterator[None] | None = None
        if not is_empty:
            self._scan = self._scan_lease() if self.selection.lease else self._scan_range()

    def _scan_range(self) -> Job[None]:
        at: bytes | None = self.selection.start
        while at is not None:
            keys, records, at = self._keyspace.existing(at, self.selection.end)
            self.tombstones.append(keys, records)
            yield

    def _scan_lease(self) -> Job[None]:
        lease = self._lessor.get(self.selection.lease)
        if lease is not None:
            budget = self._keyspace.budget
            for some in budget.batches((yield from keys_in_order(lease, budget))):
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
        return self._scan is None and len(self._written) <= self._keyspace.budget.items

    @property
    def is_done(self) -> bool:
        return self._scan is None and not self._written

    def step(self) -> None:
        if self._scan is not None:
            if next(self._scan, True):
                self._scan = None
            return
        for _ in range(min(self._keyspace.budget.items, len(self._written))):
            key = self._written.popitem()[0]
            self.tombstones.discard(key)
            latest = self._keyspace.current(key)
            if latest is not None and latest.version and self.selection.lease in (0, latest.lease):
                self.tombstones.add(key, latest.record)
            if self._keyspace.budget.should_yield():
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
        self.is_idle = True
        """turn() has nothing to do."""

    def is_large(self, selection: Selection) -> bool:
        """Whether a deletion takes more than about eight steps, and so is worth preparing."""
        keyspace = self._keyspace
        large = Bounds(keyspace.budget.bulk_items, 8 * keyspace.budget.bytes_max)
        if not selection.lease:
            return keyspace.has_more_than(large, selection.start, selection.end)
        lease = self._lessor.get(selection.lease)
        return lease is not None and (
            len(lease.keys) > large.keys_max or keyspace.estimated_bytes(lease.keys) > large.bytes_max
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
        self._keyspace.budget.renew()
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
        self.is_idle = not self._prepared
        return bool(unfinished)

    def _written(self, key: bytes) -> None:
        for each in self._prepared.values():
            each.written(key)

    def _drop(self, selection: Selection) -> None:
        self._keyspace.scheduler.free(self._prepared.pop(selection).tombstones.containers())
        if not self._prepared:
            self._keyspace.on_write = None

    # The log entry

    def apply(self, selection: Selection) -> Job[Deleted | None]:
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
            for each in self._prepared.values():
                if each.shares_keys_with(tombstones):
                    self._keyspace.scheduler.free(each.tombstones.containers())
                    each.restart()
        taken.expected -= 1
        if taken.expected > 0:  # a client has asked again, for example
            taken.restart(is_empty=True)
            self._prepared[selection] = taken
            self.is_idle = False
        self._keyspace.on_write = self._written if self._prepared else None
        yield from self._detach(tombstones)
        return deleted

    def _detach(self, tombstones: Tombstones) -> Job[None]:
        """Visits no key of a lease that loses all."""
        some_stay = False
        emptied: list[Container] = []
        for lease_id, count in tombstones.lease_counts.items():
            if (
                self._keyspace.budget.should_yield()
            ):  # not afterwards: a revoked lease must not be seen without keys
                yield
            lease = self._lessor.get(lease_id)
            if lease is not None and len(lease.keys) == count:
                emptied.append(lease.keys)
                lease.keys = {}
            else:
                some_stay = True
        self._keyspace.scheduler.free(emptied)
        for block in tombstones.blocks if some_stay else ():
            for key, lease_id in block.leases.items():
                self._lessor.detach(lease_id, key)
            if block.leases:
                yield
