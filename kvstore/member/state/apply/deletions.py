"""Deletes all keys of a large range or lease in one revision, without blocking other writes.

    prepare() ─► step(): reads keys in steps, and rereads those that change ─► apply(): assigns the revision

To prepare a deletion is to collect its tombstones (the records that mark keys as deleted) in the background. A member
does this before the deletion is in the log (replication/large_deletions.py). Preparation affects neither the state nor
the result: apply() does any remaining work in steps, while other writes wait. Pure.
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvstore.member.state.deletion_cost import lease_cost, scattered_cost
from kvstore.member.state.encoding.key_ranges import Bounds, key_range, overlap
from kvstore.member.state.lessor import Lessor, keys_in_order
from kvstore.member.state.mvcc.keyspace import Deleted, Keyspace
from kvstore.member.state.storage.tombstones import Tombstones
from kvstore.pb.etcdserverpb_pb2 import DeleteRangeRequest
from kvstore.shared.scheduler import Container, Job

PREPARED_MAX: Final = 256
"""The maximum number of deletions that are prepared at a time. The oldest is dropped to make room."""
KEPT_S: Final = 30.0
"""The number of seconds for which a prepared deletion waits for its log entry, which may never arrive."""


class Selection(NamedTuple):
    """The keys with start <= key < end (None: no end), or those of a lease."""

    start: bytes = b""
    end: bytes | None = None
    lease: int = 0


def selected_by(request: DeleteRangeRequest) -> Selection:
    start, end = key_range(request.key, request.range_end)
    return Selection(start, end)


class Preparation:
    """Collects the tombstones for one selection of keys, and keeps them current as those keys are written."""

    def __init__(self, selection: Selection, keyspace: Keyspace, lessor: Lessor) -> None:
        self.selection = selection
        self._keyspace = keyspace
        self._lessor = lessor
        self.expected_entries = 0  # the number of log entries expected for this selection
        self.kept_until = 0.0
        self.restart()

    def restart(self, *, is_empty: bool = False) -> None:
        """Discards the collected keys and starts over. `is_empty` means that no key matches now, so no scan is
        needed."""
        self.tombstones = Tombstones(self._keyspace.budget.bulk_items)
        self._keys_to_recheck: dict[bytes, None] = {}  # keys that were written during the preparation
        self._scan: Iterator[None] | None = None
        if not is_empty:
            self._scan = self._scan_lease() if self.selection.lease else self._scan_range()

    def _scan_range(self) -> Job[None]:
        next_key: bytes | None = self.selection.start
        while next_key is not None:
            keys, records, next_key = self._keyspace.existing(next_key, self.selection.end)
            self.tombstones.append(keys, records)
            yield

    def _scan_lease(self) -> Job[None]:
        lease = self._lessor.get(self.selection.lease)
        if lease is not None:
            budget = self._keyspace.budget
            for batch in budget.batches((yield from keys_in_order(lease, budget))):
                remaining = batch
                while remaining:
                    keys = [key for key in remaining if key not in self._keys_to_recheck]
                    records = self._keyspace.newest(keys)
                    self.tombstones.append(keys[: len(records)], records)
                    remaining = keys[len(records) :]
                    yield

    def written(self, key: bytes) -> None:
        """Records that a key was written. If the key is in the selected range, step() reads it again."""
        start, end = self.selection.start, self.selection.end
        if start <= key and (end is None or key < end):
            self._keys_to_recheck[key] = None

    @property
    def is_ready(self) -> bool:
        """Whether at most one step is left."""
        return self._scan is None and len(self._keys_to_recheck) <= self._keyspace.budget.items

    @property
    def is_done(self) -> bool:
        return self._scan is None and not self._keys_to_recheck

    def step(self) -> None:
        if self._scan is not None:
            if next(self._scan, True):  # a running scan yields None
                self._scan = None
            return
        for _ in range(min(self._keyspace.budget.items, len(self._keys_to_recheck))):
            key = self._keys_to_recheck.popitem()[0]
            self.tombstones.discard(key)
            latest = self._keyspace.current(key)
            if latest is not None and latest.version and self.selection.lease in (0, latest.lease):
                self.tombstones.add(key, latest.record)
            if self._keyspace.budget.should_yield():
                return

    def shares_keys_with(self, deleted: Tombstones) -> bool:
        """Returns whether the selection may overlap the tombstones in `deleted`. False positives are possible."""
        start, end, lease = self.selection
        return lease in deleted.lease_counts if lease else overlap((start, end), deleted.key_range)


class Deletions:
    """Prepares large deletions in the background, and applies them when their log entries arrive."""

    def __init__(
        self, keyspace: Keyspace, lessor: Lessor, on_deleted: Callable[[Deleted], None], bytes_max: int
    ) -> None:
        """`on_deleted` is called once per large deletion; Keyspace.listener is not called for its keys. `bytes_max`
        is the memory that deletions may take together. A deletion that takes more runs alone."""
        self._keyspace = keyspace
        self._lessor = lessor
        self._on_deleted = on_deleted
        self._bytes_max = bytes_max
        self._preparations: dict[Selection, Preparation] = {}
        self.is_idle = True
        """True if step() has nothing to do."""

    def is_large(self, selection: Selection) -> bool:
        """Whether a deletion takes more than about eight steps, and so is worth preparing, or must run alone."""
        keyspace = self._keyspace
        step_limits = Bounds(keyspace.budget.bulk_items, 8 * keyspace.budget.bytes_max)
        if not selection.lease:
            return keyspace.has_more_than(step_limits, selection.start, selection.end)
        lease = self._lessor.get(selection.lease)
        return lease is not None and (
            len(lease.keys) > step_limits.keys_max
            or lease_cost(lease) > self._bytes_max
            or keyspace.estimated_bytes(lease.keys) > step_limits.bytes_max
        )

    # Before the log entry

    def prepare(self, selection: Selection, now: float) -> None:
        """Registers that one more log entry is expected to delete the keys of `selection`. step() does the
        preparation."""
        if selection not in self._preparations:
            if len(self._preparations) >= PREPARED_MAX:
                self._drop(next(iter(self._preparations)))
            self._preparations[selection] = Preparation(selection, self._keyspace, self._lessor)
        self._preparations[selection].expected_entries += 1
        self._preparations[selection].kept_until = now + KEPT_S
        self._keyspace.on_write = self._written
        self.is_idle = False

    def is_ready(self, selection: Selection) -> bool:
        """Returns whether there is nothing to wait for: the deletion is either prepared or not being prepared."""
        return selection not in self._preparations or self._preparations[selection].is_ready

    def step(self, now: float, may_await_commit: bool = True) -> bool:
        """Runs one step, and returns whether it can continue. No command may be partially applied."""
        self._keyspace.budget.renew()
        for selection, preparation in list(self._preparations.items()):
            if not preparation.is_ready:
                preparation.kept_until = now + KEPT_S
            elif now > preparation.kept_until:
                self._drop(selection)
        unfinished = [preparation for preparation in self._preparations.values() if not preparation.is_done]
        if may_await_commit and self._is_storing_too_much():
            unfinished = []
        if unfinished:
            # Prefer a preparation that is not ready. Under constant writes, a ready preparation always has a few keys
            # to recheck, and would starve the others.
            next(
                (preparation for preparation in unfinished if not preparation.is_ready), unfinished[0]
            ).step()
            if len(self._preparations) > 1 and (
                sum([preparation.tombstones.memory_bytes for preparation in self._preparations.values()])
                > self._bytes_max
            ):
                self._drop(next(reversed(self._preparations)))
        self.is_idle = not self._preparations
        return bool(unfinished)

    def _is_storing_too_much(self) -> bool:
        """Returns whether earlier deletions take so much memory that preparations must wait until they are stored."""
        unstored = self._keyspace.write_buffer.unstored_deletions()
        return sum([scattered_cost(one.count, one.key_bytes) for one in unstored]) > self._bytes_max

    def _written(self, key: bytes) -> None:
        for preparation in self._preparations.values():
            preparation.written(key)

    def _drop(self, selection: Selection) -> None:
        self._keyspace.scheduler.free(self._preparations.pop(selection).tombstones.containers())
        if not self._preparations:
            self._keyspace.on_write = None

    # The log entry

    def apply(self, selection: Selection) -> Job[Deleted | None]:
        """Deletes the selected keys, and detaches them from their leases. Returns None if no key matches."""
        preparation = self._preparations.pop(selection, None) or Preparation(
            selection, self._keyspace, self._lessor
        )
        while not preparation.is_done:
            preparation.step()
            if not preparation.is_done:
                yield
        tombstones = preparation.tombstones
        deleted = self._keyspace.delete_many(tombstones) if tombstones.count else None
        if deleted is not None:
            if not selection.lease and (end := deleted.keys[1]) is not None:
                self._keyspace.empty_ranges.add(selection.start, end, deleted.revision)
            self._on_deleted(deleted)
            for other in self._preparations.values():
                if other.shares_keys_with(tombstones):
                    self._keyspace.scheduler.free(other.tombstones.containers())
                    other.restart()
        preparation.expected_entries -= 1
        if preparation.expected_entries > 0:  # for example, because a client has retried
            preparation.restart(is_empty=True)
            self._preparations[selection] = preparation
            self.is_idle = False
        self._keyspace.on_write = self._written if self._preparations else None
        yield from self._detach(tombstones)
        return deleted

    def _detach(self, tombstones: Tombstones) -> Job[None]:
        """Detaches the deleted keys from their leases. If a lease loses all of its keys, they are dropped together, not
        one by one."""
        some_lease_keeps_keys = False
        emptied_key_sets: list[Container] = []
        for lease_id, count in tombstones.lease_counts.items():
            # Yield before emptying a lease, not after: a revoked lease must not be visible without its keys.
            if self._keyspace.budget.should_yield():
                yield
            lease = self._lessor.get(lease_id)
            if lease is not None and len(lease.keys) == count:
                emptied_key_sets.append(self._lessor.detach_all(lease))
            else:
                some_lease_keeps_keys = True
        self._keyspace.scheduler.free(emptied_key_sets)
        for block in tombstones.blocks if some_lease_keeps_keys else ():
            for key, lease_id in block.leases.items():
                self._lessor.detach(lease_id, key)
            if block.leases:
                yield
