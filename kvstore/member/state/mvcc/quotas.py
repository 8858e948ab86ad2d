"""Quotas on key prefixes: their limits and their current usage. Pure.

Usage is the number of existing keys and the bytes of their names and values, excluding superseded versions. The key
space reports every write (keyspace.py), so usage is exact at every log index. It is stored with the applied index.
Prefixes may be nested: a key counts towards every quota whose prefix it starts with.

Commands call admit_*() before they write. Growth beyond a limit is rejected. Writes that do not increase usage are
always allowed, even if the prefix is above its limit. Requests per second are limited elsewhere, because that needs a
clock (kvstore/member/api/rates.py).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from kvstore import errors
from kvstore.member.state.encoding.key_ranges import key_range, prefix_range
from kvstore.member.state.encoding.records import KV_AT, QUOTAS, Buffer
from kvstore.member.state.storage.write_buffer import Latest
from kvstore.pb.internal_pb2 import QuotaRecord
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.pb.quota_pb2 import PrefixQuota

if TYPE_CHECKING:
    from kvstore.member.state.mvcc.keyspace import Keyspace
    from kvstore.member.state.storage.tables import Tables
    from kvstore.shared.scheduler import Job

PREFIX_BYTES_MAX: Final = 500
"""The maximum length of a quota's prefix, just below LMDB's key size limit. Keys themselves may be longer."""
QUOTAS_MAX: Final = 10_000
LIMITS: Final = ("bytes", "keys", "qps")


@dataclass(slots=True, eq=False)
class Quota:
    """The limits and usage of one prefix. A limit of 0 means unlimited. `refused` counts the rejections per limit since
    this member started, including those of replayed log entries."""

    prefix: bytes
    bytes_max: int = 0
    keys_max: int = 0
    qps_max: int = 0
    used_bytes: int = 0
    used_keys: int = 0
    outer: Quota | None = None  # the nearest enclosing quota, whose prefix is a prefix of this one's
    refused: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LIMITS, 0))

    def exceeded(self, keys: int, size: int) -> tuple[str, str] | None:
        """Returns (limit name, message) if adding this many keys and bytes would exceed a limit, and None otherwise."""
        if keys > 0 and self.keys_max and self.used_keys + keys > self.keys_max:
            return "keys", self._reason("keys", self.keys_max, self.used_keys, keys)
        if size > 0 and self.bytes_max and self.used_bytes + size > self.bytes_max:
            return "bytes", self._reason("bytes", self.bytes_max, self.used_bytes, size)
        return None

    def _reason(self, unit: str, limit: int, used: int, more: int) -> str:
        return f"quota on {shown(self.prefix)} exceeded: {limit} {unit} allowed, {used} in use, {more} more requested"

    def record(self) -> QuotaRecord:
        return QuotaRecord(
            prefix=self.prefix,
            bytes_max=self.bytes_max,
            keys_max=self.keys_max,
            qps_max=self.qps_max,
            used_bytes=self.used_bytes,
            used_keys=self.used_keys,
        )

    def message(self) -> PrefixQuota:
        return PrefixQuota.FromString(self.record().SerializeToString())  # both messages have the same fields


class Quotas:
    """All prefix quotas. Tracks their usage, and checks writes against their limits."""

    def __init__(self) -> None:
        self.rate_limit_count = 0
        """The number of quotas that limit requests per second."""
        self._by_prefix: dict[bytes, Quota] = {}
        self._sorted_prefixes: list[bytes] = []
        self._changed_prefixes: dict[bytes, None] = {}  # prefixes of the quotas changed since the last flush

    def load(self, store: Tables) -> None:
        """Reads the stored quotas, at start and after a snapshot was installed."""
        self._by_prefix.clear()
        self._changed_prefixes.clear()
        for prefix, value in store.table(QUOTAS):
            record = QuotaRecord.FromString(value)
            self._by_prefix[prefix] = Quota(
                prefix,
                record.bytes_max,
                record.keys_max,
                record.qps_max,
                record.used_bytes,
                record.used_keys,
            )
        self._rebuild_order()

    def __len__(self) -> int:
        return len(self._sorted_prefixes)

    def get(self, prefix: bytes) -> Quota | None:
        return self._by_prefix.get(prefix)

    def all(self) -> list[Quota]:
        """All quotas, ordered by prefix."""
        return [self._by_prefix[prefix] for prefix in self._sorted_prefixes]

    def innermost(self, key: bytes) -> Quota | None:
        """Returns the quota with the longest prefix that the key begins with. The key's other quotas are linked through
        `outer`.

        It is enough to check the last prefix that sorts at or before the key, and the quotas that enclose it. The
        reason is that if P is a prefix of the key, every string that sorts between P and the key also begins with P."""
        at = bisect_right(self._sorted_prefixes, key)
        quota = self._by_prefix[self._sorted_prefixes[at - 1]] if at else None
        while quota is not None and not key.startswith(quota.prefix):
            quota = quota.outer
        return quota

    # Changes of quotas

    def add(self, quota: Quota) -> None:
        """Adds or replaces a quota."""
        self._by_prefix[quota.prefix] = quota
        self._changed_prefixes[quota.prefix] = None
        self._rebuild_order()

    def remove(self, quota: Quota) -> None:
        del self._by_prefix[quota.prefix]
        self._changed_prefixes.pop(quota.prefix, None)
        self._rebuild_order()

    def _rebuild_order(self) -> None:
        """Sorts the prefixes, links each quota to the one that encloses it, and recomputes `rate_limit_count`."""
        self._sorted_prefixes = sorted(self._by_prefix)
        self.rate_limit_count = 0
        outer: Quota | None = None
        for quota in self.all():
            while outer is not None and not quota.prefix.startswith(outer.prefix):
                outer = outer.outer
            quota.outer = outer
            outer = quota  # the first candidate to enclose the next quota
            self.rate_limit_count += quota.qps_max > 0

    def take_changed(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields (prefix, encoded record) for each quota whose limits or usage changed since the last call."""
        changed_prefixes, self._changed_prefixes = self._changed_prefixes, {}
        for prefix in changed_prefixes:
            yield prefix, self._by_prefix[prefix].record().SerializeToString()

    # Called by the key space

    def put(self, key: bytes, value_size: int, before: Latest | None) -> None:
        quota = self.innermost(key)
        if quota is not None:
            self._add_usage(quota, *growth(key, value_size, before))

    def delete(self, keys: list[bytes], size_between: Callable[[int, int], int]) -> None:
        """Subtracts the sorted, deleted `keys` from the usage. `size_between(start, stop)` returns the bytes used by
        keys[start:stop]. Keys under the same quotas are counted together."""
        at = 0
        while at < len(keys):
            quota, next_quota = self.innermost(keys[at]), bisect_right(self._sorted_prefixes, keys[at])
            end = (
                bisect_left(keys, self._sorted_prefixes[next_quota], at)
                if next_quota < len(self._sorted_prefixes)
                else len(keys)
            )
            if quota is not None:
                prefix_end = prefix_range(quota.prefix)[1]
                end = end if prefix_end is None else bisect_left(keys, prefix_end, at, end)
                self._add_usage(quota, at - end, -size_between(at, end))
            at = end

    def _add_usage(self, quota: Quota | None, keys: int, size: int) -> None:
        """Adds `keys` keys and `size` bytes to the usage of a quota and of all quotas that enclose it."""
        if not keys and not size:
            return
        while quota is not None:
            quota.used_keys += keys
            quota.used_bytes += size
            self._changed_prefixes[quota.prefix] = None
            quota = quota.outer

    # Called by commands before they write

    def admit_put(self, key: bytes, value_size: int, before: Latest | None) -> None:
        """Raises PrefixQuotaExceeded if the put would exceed a quota."""
        quota = self.innermost(key)
        if quota is None:
            return
        keys, size = growth(key, value_size, before)
        while quota is not None:
            _refuse(quota, quota.exceeded(keys, size))
            quota = quota.outer

    def admit_txn(self, keyspace: Keyspace, steps: Sequence[tuple[str, Any]]) -> Job[None]:
        """Raises PrefixQuotaExceeded if the transaction would exceed a quota. `steps` contains the name and request of
        each operation. Only the net result counts, so a transaction may free space for its own puts. No two operations
        write the same key, except deletes (apply/checks.py)."""
        growth_by_prefix: dict[bytes, tuple[int, int]] = {}  # prefix -> (added keys, added bytes)
        for kind, put in steps:
            if kind == "request_put" and not put.ignore_value and self.innermost(put.key):
                self._grow(
                    growth_by_prefix, put.key, *growth(put.key, len(put.value), keyspace.current(put.key))
                )
                if keyspace.budget.should_yield():
                    yield
        if not any(
            self._by_prefix[prefix].exceeded(*growth_by_prefix[prefix]) for prefix in growth_by_prefix
        ):
            return
        for keys, records in _keys_to_delete(keyspace, steps):
            for key, record in zip(keys, records, strict=True):
                self._grow(growth_by_prefix, key, -1, -size_of(record))
            yield
        for prefix in sorted(growth_by_prefix):  # sorted, so that all members report the same error
            quota = self._by_prefix[prefix]
            _refuse(quota, quota.exceeded(*growth_by_prefix[prefix]))

    def _grow(self, growth_by_prefix: dict[bytes, tuple[int, int]], key: bytes, keys: int, size: int) -> None:
        """Adds a write to the (keys, bytes) by which each quota grows."""
        quota = self.innermost(key)
        while quota is not None:
            before = growth_by_prefix.get(quota.prefix, (0, 0))
            growth_by_prefix[quota.prefix] = before[0] + keys, before[1] + size
            quota = quota.outer


def _keys_to_delete(
    keyspace: Keyspace, steps: Iterable[tuple[str, Any]]
) -> Iterator[tuple[list[bytes], list[bytes]]]:
    """Yields batches of the keys that the steps delete, with their newest records. Each key appears once."""
    deleted_ranges = [
        key_range(step.key, step.range_end) for kind, step in steps if kind == "request_delete_range"
    ]
    visited_to = b""
    for start, end in sorted(deleted_ranges, key=lambda bounds: bounds[0]):
        at: bytes | None = max(start, visited_to)
        while at is not None and (end is None or at < end):
            keys, records, at = keyspace.existing(at, end)
            yield keys, records
        if end is None:
            return
        visited_to = max(visited_to, end)


def _refuse(quota: Quota, violation: tuple[str, str] | None) -> None:
    """Counts and raises a violation that Quota.exceeded() returned. Does nothing for None."""
    if violation is not None:
        limit, reason = violation
        quota.refused[limit] += 1
        raise errors.PrefixQuotaExceeded(reason)


def growth(key: bytes, value_size: int, before: Latest | None) -> tuple[int, int]:
    """Returns the number of keys and bytes that a put adds."""
    if before is None or not before.version:
        return 1, len(key) + value_size
    return 0, len(key) + value_size - size_of(before.record)


def size_of(record: Buffer) -> int:
    """Returns the bytes that a version counts towards a quota."""
    return pair_size(record[KV_AT:])


def pair_size(kv: Buffer | None) -> int:
    """Returns the bytes that an encoded KeyValue counts towards a quota, or 0 for None."""
    pair = KeyValue.FromString(bytes(kv or b""))
    return len(pair.key) + len(pair.value)


def shown(prefix: bytes) -> str:
    """Quotes a prefix for an error message."""
    return '"' + prefix.decode("utf-8", "backslashreplace") + '"'
