"""Scans the ranges of a write before it is proposed, without blocking other requests.

The scan evaluates compares in advance (state/apply/compares.py) and detects large deletions. A deletion that does not
fit into memory is rejected, because it would crash every member when applied, and again after each restart.
"""

from typing import Final

from kvstore import errors
from kvstore.member.api.writes import Prepared
from kvstore.member.state.apply import txn
from kvstore.member.state.apply.deletions import Selection, selected_by
from kvstore.member.state.deletion_cost import deletion_cost
from kvstore.member.state.encoding.key_ranges import key_range
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb.etcdserverpb_pb2 import DeleteRangeRequest, TxnRequest
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.shared.memory_budget import PAGE_BYTES, MemoryBudget
from kvstore.shared.scheduler import Job

PASSES_MAX: Final = 3
UNSCANNED_REVISIONS_MAX: Final = 100
"""If more revisions than this were written during a pass, another pass examines the changes."""
INLINE_BYTES_MAX: Final = 2_000
"""The approximate size up to which LMDB stores a key-value pair inline, in a B-tree page rather than overflow pages. A
deletion makes LMDB copy the half-full pages that hold such pairs."""


def has_ranges(request: TxnRequest) -> bool:
    """Returns whether any branch of the transaction compares or deletes a range rather than a single key."""
    for compare in request.compare:
        if compare.range_end:
            return True
    for ops in (request.success, request.failure):
        for op in ops:
            kind = op.WhichOneof("request")
            if kind == "request_delete_range" and op.request_delete_range.range_end:
                return True
            if kind == "request_txn" and has_ranges(op.request_txn):
                return True
    return False


def prepare(machine: StateMachine, request: TxnRequest, bytes_max: int) -> Job[Prepared]:
    """Returns the encoded transaction and its large deletions. The transaction includes the precomputed results of its
    compares, unless they make it larger than `bytes_max`."""
    keyspace, large, cost = machine.keyspace, list[Selection](), 0
    for number in range(PASSES_MAX):
        pinned_revision = keyspace.revision
        with ReadView(keyspace, pinned_revision):
            path = yield from txn.decide(keyspace, request, pinned_revision, marks=True)
        if not number:
            deletions = [step for kind, step in path.operations() if kind == "request_delete_range"]
            large, cost = yield from large_deletions(machine, deletions)
        if keyspace.revision - pinned_revision <= UNSCANNED_REVISIONS_MAX:
            break
    if request.ByteSize() > bytes_max:
        request.DiscardUnknownFields()
    return Prepared(request.SerializeToString(), large, cost)


def large_deletions(
    machine: StateMachine, deletions: list[DeleteRangeRequest]
) -> Job[tuple[list[Selection], int]]:
    """Returns the deletions that are so large that members must read their keys in advance
    (state/apply/deletions.py), and the result of _check_memory(). Raises DeletionTooLarge."""
    cost = yield from _check_memory(machine, deletions)
    must_run_alone = cost > MemoryBudget(machine.memory_bytes).small_deletions
    large = []
    for number, selection in enumerate(
        [selected_by(deletion) for deletion in deletions if deletion.range_end]
    ):
        if number:
            yield
        if must_run_alone or machine.deletions.is_large(selection):
            large.append(selection)
    return large, cost


def _check_memory(machine: StateMachine, deletions: list[DeleteRangeRequest]) -> Job[int]:
    """Returns the memory that the deletions take, or 0 without a scan if deleting all keys would fit. Raises
    DeletionTooLarge."""
    keyspace, available_bytes = machine.keyspace, machine.deletion_room()
    reply_bytes_max, stored_bytes = MemoryBudget(machine.memory_bytes).responses, machine.space.stored_bytes
    if (
        deletion_cost(keyspace.key_count, stored_bytes, 0) <= available_bytes
        and stored_bytes <= reply_bytes_max
    ):
        return 0
    keys = key_bytes = page_bytes = reply_bytes = 0
    with ReadView(keyspace, keyspace.revision) as view:
        for deletion in [candidate for candidate in deletions if candidate.range_end]:
            for page in view.pages(*key_range(deletion.key, deletion.range_end), bulk=True):
                pairs = page.encoded_pairs
                sizes = list(map(len, pairs))
                keys += len(sizes)
                # BYTES_PER_DELETED_KEY covers keys of up to 127 bytes, so only longer keys are decoded and counted.
                # kv[1] is the first byte of the key's length, a varint, and exceeds 127 only for those keys.
                lengths = [len(KeyValue.FromString(bytes(kv)).key) for kv in pairs if kv[1] > 127]
                key_bytes += sum(lengths)
                # The tombstone of a very long key takes a page of its own in the history, and another among the keys.
                page_bytes += 2 * PAGE_BYTES * sum([length > INLINE_BYTES_MAX // 2 for length in lengths])
                page_bytes += 2 * sum([size for size in sizes if size <= INLINE_BYTES_MAX])
                reply_bytes += sum(sizes) if deletion.prev_kv else 0
                needed = deletion_cost(keys, key_bytes, page_bytes)
                if needed + reply_bytes > available_bytes or reply_bytes > reply_bytes_max:
                    raise errors.DeletionTooLarge(keys, machine.memory_bytes)
                if page.has_more or keyspace.budget.should_yield():
                    yield
    return deletion_cost(keys, key_bytes, page_bytes)
