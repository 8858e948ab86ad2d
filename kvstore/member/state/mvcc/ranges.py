"""Serves range requests: selects, sorts and limits the pairs, and assembles the response from stored bytes.

The following behavior matches etcd, even where it is surprising (server/etcdserver/txn/range.go):
  - count includes all keys in the range, regardless of limit and revision filters;
  - with a sort target other than KEY and no sort order, only the first limit+1 keys are read, and sorted ascending;
  - with a sort order or a filter all keys are read, then filtered, sorted and limited. `more` then says whether
    the limit cut off pairs that passed the filters.
A negative revision means the newest revision. In a transaction, it is treated as compacted, except for -1 before
the first compaction (apply/txn.py).
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from kvstore.member.sorting import Sorted
from kvstore.member.state.encoding.key_ranges import key_range
from kvstore.member.state.encoding.protobuf import KEY_VALUE_PREFIXES, varint
from kvstore.member.state.encoding.records import KV_AT, SUB_MAX, Buffer
from kvstore.member.state.mvcc.keyspace import Keyspace, take
from kvstore.member.state.mvcc.read_view import Page, ReadView
from kvstore.member.state.storage.write_buffer import Latest
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, RangeResponse
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.scheduler import Budget, Job, run_to_end

_MORE: Final = b"\x18\x01"  # RangeResponse.more = true
_COUNT_TAG: Final = b"\x20"  # the tag of RangeResponse.count
_COUNT_OF_ONE: Final = b"\x20\x01"  # RangeResponse.count = 1
SORTED_PAIR_BYTES: Final = 200
"""The bytes of memory that Python objects add to each pair that is being sorted."""
_SORT_BY: Final[dict[int, Callable[[KeyValue], Any]]] = {
    RangeRequest.KEY: lambda kv: kv.key,
    RangeRequest.VERSION: lambda kv: kv.version,
    RangeRequest.CREATE: lambda kv: kv.create_revision,
    RangeRequest.MOD: lambda kv: kv.mod_revision,
    RangeRequest.VALUE: lambda kv: kv.value,
}


def answer(
    keyspace: Keyspace, request: RangeRequest, pinned_revision: int | None = None, last_sub: int = SUB_MAX
) -> bytes:
    """Returns the encoded RangeResponse without its header. If `pinned_revision` is given, a request for the newest
    revision reads at that revision. See ReadView for `last_sub`. Raises Compacted or FutureRevision."""
    if request.range_end:
        return b"".join(run_to_end(read(keyspace, request, pinned_revision, last_sub)))
    kv = keyspace.get(request.key, _revision(keyspace, request, pinned_revision), last_sub)
    if kv is None:
        return b""
    if request.count_only or (
        is_filtered(request) and not _passes_filters(request, KeyValue.FromString(bytes(kv)))
    ):
        return _COUNT_OF_ONE
    return _without_values(_single_kv_response(kv)) if request.keys_only else _single_kv_response(kv)


def answer_get(keyspace: Keyspace, key: bytes) -> bytes:
    """Like answer(), for a request that has a key and no options."""
    kv = keyspace.get(key)
    return b"" if kv is None else _single_kv_response(kv)


def _single_kv_response(kv: Buffer) -> bytes:
    """Returns an encoded RangeResponse with one pair and a count of 1."""
    return b"".join((KEY_VALUE_PREFIXES[len(kv)], kv, _COUNT_OF_ONE))


Parts = list[bytes]
"""An encoded message as consecutive parts, because concatenating a large message would take too long."""


def read(
    keyspace: Keyspace, request: RangeRequest, pinned_revision: int | None = None, last_sub: int = SUB_MAX
) -> Job[Parts]:
    """Returns the same response as answer(), but reads a long range in several steps."""
    if not request.range_end:
        response = answer(keyspace, request, pinned_revision, last_sub)
        keyspace.meter.response_bytes += len(response)
        return [response]
    start, end = key_range(request.key, request.range_end)
    with ReadView(keyspace, _revision(keyspace, request, pinned_revision), last_sub) as view:
        if request.count_only:
            return [_more_and_count(more=False, count=(yield from view.count(start, end)))]
        # In the common case, the whole range fits into one page.
        first = view.page(start, end, bulk=True) if _has_no_options(request) else None
        if first is not None and not first.has_more:
            response = b"".join([*first.fields, _more_and_count(more=False, count=first.count)])
            keyspace.meter.response_bytes += len(response)
            return [response]
        collector, has_more = Collector(request, keyspace.budget), False
        try:
            next_key = start
            if first is not None and first.next_key is not None:
                keyspace.meter.response_bytes += collector.add(first)
                next_key, first = first.next_key, None
                yield
            for page in view.pages(next_key, end, collector.keys_max, bulk=collector.is_bulk):
                keyspace.meter.response_bytes += collector.add(page)
                has_more = page.has_more
                has_enough = 0 < collector.keys_max <= collector.read_count
                if has_more and not has_enough:
                    yield
            count = (yield from view.count(start, end)) if has_more else collector.read_count
            return (yield from collector.response(count))
        finally:
            if len(collector.runs) > 1:
                keyspace.scheduler.free(list(collector.runs))


def _has_no_options(request: RangeRequest) -> bool:
    """Returns whether the request has no limit, sorting or filter, and wants the values too."""
    return not (
        request.limit
        or request.keys_only
        or request.sort_order
        or request.sort_target
        or is_filtered(request)
    )


def _revision(keyspace: Keyspace, request: RangeRequest, pinned_revision: int | None) -> int:
    """Returns the revision to read. If `pinned_revision` is given, the caller has already checked that revision."""
    if request.revision <= 0:
        return pinned_revision or keyspace.read_revision
    if pinned_revision is None:
        keyspace.check_readable(request.revision)
    return request.revision


class Collector:
    """Builds the response to a range from its pages: filters, sorts and limits the pairs."""

    def __init__(self, request: RangeRequest, budget: Budget) -> None:
        self._request = request
        self._budget = budget
        self._is_filtered = is_filtered(request)
        order, target, limit = request.sort_order, request.sort_target, request.limit
        if order == RangeRequest.ASCEND and target == RangeRequest.KEY:
            order = RangeRequest.NONE  # keys are read in this order anyway
        must_read_all = bool(order) or self._is_filtered
        is_sorted = bool(order or target)
        self._sort_key = _SORT_BY[target] if is_sorted else None
        self._sorter = Sorted(
            budget.bulk_items, descending=order == RangeRequest.DESCEND, limit=max(0, limit)
        )
        self.runs = self._sorter.runs
        """The sorted runs (partial results of the merge sort), which the caller frees in steps."""
        self._parts: Parts = []  # the parts of the response; a sorted range fills them only in response()
        self._matched_count = 0  # the number of pairs that have passed the filters
        self._read_bytes = self._sorted_bytes = 0
        self.read_count = 0
        """The number of pairs read so far."""
        self.keys_max = 0 if limit <= 0 or must_read_all else (limit + 1 if is_sorted else limit)
        """The number of keys to read, or 0 for all."""
        self.is_bulk = not (is_sorted or self._is_filtered or request.keys_only)
        """Whether pages are copied without parsing, and may therefore be larger."""

    def add(self, page: Page) -> int:
        """Copies the pairs of a page, and returns an estimate of the bytes of memory that this has added."""
        self.read_count += page.count
        encoded, request, limit = b"".join(page.fields), self._request, self._request.limit
        if self._sort_key is None and not self._is_filtered:
            self._matched_count = self.read_count
            self._parts.append(_without_values(encoded) if request.keys_only else encoded)
            return len(self._parts[-1])
        matches = list(zip(page.pairs(), page.encoded_pairs, strict=True))
        if self._is_filtered:
            matches = [(pair, kv) for pair, kv in matches if _passes_filters(request, pair)]
        matched_before, self._matched_count = self._matched_count, self._matched_count + len(matches)
        if self._sort_key is not None:
            sort_key = self._sort_key
            self._sorter.add([(sort_key(pair), bytes(kv)) for pair, kv in matches])
            return self._sorted_growth(len(encoded))
        if limit <= 0 or matched_before < limit:
            kvs = [kv for _, kv in matches]
            self._parts.append(self._encode_pairs(kvs if limit <= 0 else kvs[: limit - matched_before]))
            return len(self._parts[-1])
        return 0

    def _sorted_growth(self, read_bytes: int) -> int:
        """Estimates how many bytes the sorted pairs have grown by, from their number and the mean size of all pairs
        read."""
        self._read_bytes += read_bytes
        # When sorting by value, the sort key is a second copy of the value.
        copies = 2 if self._request.sort_target == RangeRequest.VALUE else 1
        pair_bytes = SORTED_PAIR_BYTES + copies * self._read_bytes // max(1, self.read_count)
        before, self._sorted_bytes = self._sorted_bytes, pair_bytes * sum(map(len, self._sorter.runs))
        return self._sorted_bytes - before

    def _encode_pairs(self, kvs: Iterable[Buffer]) -> bytes:
        fields = [part for kv in kvs for part in (KEY_VALUE_PREFIXES[len(kv)], kv)]
        return pairs(fields, keys_only=self._request.keys_only)

    def response(self, count: int) -> Job[Parts]:
        """Returns the encoded response. `count` is the number of keys in the range."""
        parts = self._parts
        if self._sort_key is not None:
            sorted_kvs, has_more = self._sorter.items(), True
            while has_more:
                kvs, has_more = take(sorted_kvs, self._budget.items, self._budget.bytes_max)
                parts.append(self._encode_pairs(kvs))
                if has_more:
                    yield
        matched_count = self._matched_count if self._sort_key is not None or self._is_filtered else count
        parts.append(_more_and_count(more=0 < self._request.limit < matched_count, count=count))
        return parts


def pairs(fields: Sequence[Buffer], *, keys_only: bool) -> bytes:
    """Joins the fields of a Page into the encoded `kvs` of a RangeResponse."""
    encoded = b"".join(fields)
    return _without_values(encoded) if keys_only else encoded


def value_of(latest: Latest | None) -> bytes:
    """Returns the value of a key's newest version, or an empty value if the key does not exist."""
    return KeyValue.FromString(latest.record[KV_AT:]).value if latest is not None else b""


def is_filtered(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _more_and_count(more: bool, count: int) -> bytes:
    """Encodes the fields `more` and `count`, with which a RangeResponse ends."""
    count_field = _COUNT_TAG + varint(count) if count else b""
    return _MORE + count_field if more else count_field


def _passes_filters(request: RangeRequest, pair: KeyValue) -> bool:
    """Whether the pair passes the revision filters."""
    low_mod, high_mod = request.min_mod_revision, request.max_mod_revision
    low_create, high_create = request.min_create_revision, request.max_create_revision
    return not (
        (high_mod and pair.mod_revision > high_mod)
        or (low_mod and pair.mod_revision < low_mod)
        or (high_create and pair.create_revision > high_create)
        or (low_create and pair.create_revision < low_create)
    )


def _without_values(encoded: bytes) -> bytes:
    """Removes the values from the encoded `kvs` fields of a RangeResponse."""
    response = RangeResponse.FromString(encoded)
    for pair in response.kvs:
        pair.ClearField("value")
    return response.SerializeToString()
