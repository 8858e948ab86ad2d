"""Evaluates the comparisons of transactions.

Other writes wait while a transaction is applied. The member that receives the request therefore evaluates a comparison
over a long range before it proposes the transaction. That member then adds a mark to the Compare. A mark (ComparedRange
in internal.proto) records the key up to which the comparison was true, and the revision of the evaluation. When the
transaction is applied, members recheck only the keys that have changed since. The result is the same without a mark.
"""

import operator
from collections.abc import Callable, Iterable
from itertools import repeat
from operator import attrgetter
from typing import Any, Final

from kvstore.member.state.encoding.key_ranges import KeyRange, key_range
from kvstore.member.state.encoding.records import bound, key_of
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.member.state.storage.write_buffer import Latest
from kvstore.pb.etcdserverpb_pb2 import Compare
from kvstore.pb.internal_pb2 import ComparedRange
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.scheduler import Job

_VERSION, _CREATE, _MOD, _VALUE = 0, 1, 2, 3
"""The targets of Compare, copied here because attribute lookups on a protobuf class are slow."""


def all_true(
    keyspace: Keyspace, compares: Iterable[Compare], pinned_revision: int, *, marks: bool = False
) -> Job[bool]:
    """Returns whether all `compares` are true at `pinned_revision`. If `marks` is true, each comparison over a long
    range is marked with the key up to which it was true."""
    with ReadView(keyspace, pinned_revision) as view:
        for compare in compares:
            if compare.range_end:
                is_true = yield from _is_true_in_range(keyspace, view, compare, marks)
            else:
                is_true = _is_true_of(compare, view.get(compare.key))
            if not is_true:
                return False
            if keyspace.budget.should_yield():
                yield
    return True


def _number_of(latest: Latest | None, target: int) -> int:
    """Returns the version, create revision, mod revision or lease that `target` selects, or 0 for a missing key."""
    if latest is None or not latest.version:
        return 0
    if target == _MOD:
        return int.from_bytes(latest.record[:8], "big")  # a record begins with its revision
    if target == _VERSION:
        return latest.version
    return latest.create_revision if target == _CREATE else latest.lease


def is_plain_true(latest: Latest | None, target: int, result: int, operand: int | bytes) -> bool:
    """Returns whether a comparison decoded by plain_compare() is true for the newest version of its key."""
    if target != _VALUE:
        return _holds(result, _number_of(latest, target), operand)
    return latest is not None and latest.version > 0 and _holds(result, ranges.value_of(latest), operand)


_FIELDS: Final[dict[int, str]] = {
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
    Compare.VALUE: "value",
    Compare.LEASE: "lease",
}
"""Maps each target to its field name, which is the same in KeyValue and Compare."""


def _is_true_in_range(keyspace: Keyspace, view: ReadView, compare: Compare, marks: bool) -> Job[bool]:
    """Whether the compare is true for every key of a range. An empty range is treated like a missing key."""
    start, end = key_range(compare.key, compare.range_end)
    mark = ComparedRange.FromString(compare.SerializeToString())
    # The first key that is not known to pass, or None if all keys pass.
    first_unchecked_key: bytes | None = start
    is_long = 0 < mark.revision <= view.revision
    if is_long:
        first_unchecked_key = mark.rest or None
        if not (
            yield from _is_still_true(
                keyspace, view, compare, (start, first_unchecked_key or end), mark.revision
            )
        ):
            return False
    field_of, operator_function, operand = _comparison(compare)
    for page in view.pages(first_unchecked_key, end) if first_unchecked_key is not None else ():
        if not all(map(operator_function, map(field_of, page.pairs()), repeat(operand))):
            break
        first_unchecked_key = page.next_key
        if page.has_more:
            is_long = True
            yield
    if marks and is_long:
        compare.DiscardUnknownFields()
        compare.MergeFromString(
            ComparedRange(revision=view.revision, rest=first_unchecked_key or b"").SerializeToString()
        )
    if first_unchecked_key is not None:
        return False
    if _is_true_of(compare, None):
        return True
    # No key failed, but the comparison is false for a missing key. It is therefore true only if the range has a key.
    for page in view.pages(start, end, 1, bulk=True):
        if page.count:
            return True
        if page.has_more:
            yield
    return False


def _is_still_true(
    keyspace: Keyspace, view: ReadView, compare: Compare, keys: KeyRange, since: int
) -> Job[bool]:
    """Whether the compare is true of the existing keys that were put after the revision `since`."""
    start, end = keys
    for records, has_more in keyspace.changes(bound(since), view.revision):
        for key in map(key_of, records):
            kv = view.get(key) if start <= key and (end is None or key < end) else None
            if kv is not None and not _is_true_of(compare, kv):
                return False
            if keyspace.budget.should_yield():
                yield
        if has_more:
            yield
    return True


def _comparison(compare: Compare) -> tuple[Callable[[KeyValue], Any], Callable[[Any, Any], bool], Any]:
    """Returns (field, operator, operand), such that the comparison is true for a KeyValue if operator(field(kv),
    operand) is true. As in etcd, a target_union that is missing or belongs to another target counts as zero, and an
    unknown target counts as zero on both sides."""
    operator_function = _OPERATORS.get(compare.result, _always)
    name = _FIELDS.get(compare.target)
    if name is None:
        return lambda kv: 0, operator_function, 0
    return attrgetter(name), operator_function, getattr(compare, name)


def _is_true_of(compare: Compare, kv: KeyValue | None) -> bool:
    """Returns whether `compare` is true for `kv`. As in etcd, all fields of a missing key count as zero, except that
    every comparison of its value is false, even NOT_EQUAL."""
    if kv is None and compare.target == Compare.VALUE:
        return False
    field_of, operator_function, operand = _comparison(compare)
    return operator_function(field_of(kv or _MISSING), operand)


def _holds(result: int, actual: Any, operand: Any) -> bool:
    """Applies the comparison operator `result` to two values of the same type."""
    return _OPERATORS.get(result, _always)(actual, operand)


def _always(actual: Any, operand: Any) -> bool:
    """Returns True: as in etcd, a comparison with an unknown operator is always true."""
    return True


_OPERATORS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    Compare.EQUAL: operator.eq,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
    Compare.NOT_EQUAL: operator.ne,
}
_MISSING: Final = KeyValue()
