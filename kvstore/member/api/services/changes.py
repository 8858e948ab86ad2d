"""kvstore.v1.Changes: who changed which key, when and how. Reads are linearizable and run in time slices.

The audit log is stored in chunks (`piece`), and is searched from the newest change backward. A *position* is an encoded
pair of a revision and a sub-revision, which numbers the changes within that revision.
"""

import heapq
from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import Message

from kvstore import errors
from kvstore.errors import fail
from kvstore.member.api.context import Context
from kvstore.member.state.encoding.key_ranges import KeyRange, key_range
from kvstore.member.state.encoding.records import (
    ANCHOR_AT,
    FLAGS_AT,
    KV_AT,
    NO_REVISION,
    PREVIOUS_AT,
    REVISION,
    Buffer,
    bound,
    main_of,
    version_at,
)
from kvstore.member.state.storage.change_log import Change as LoggedChange
from kvstore.pb import changes_pb2 as pb
from kvstore.pb.mvccpb_pb2 import KeyValue
from kvstore.rpc import Methods, UnaryCall, UnaryMethod
from kvstore.shared.scheduler import Job

LIMIT_MAX: Final = 1_000
SEARCHED_PIECES_MAX: Final = 1_000
"""The maximum number of audit log chunks searched per response. If none of them has a match, the response contains only
a position to resume from."""
VERSIONS_BYTES: Final = 1 << 20
"""No more versions are added to a response once it holds this many bytes."""
FIRST_REVISION: Final = 1
"""The revision of an empty store. No change has this revision."""


class ChangesService:
    """Serves queries of the audit log and of a key's version history."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def methods(self) -> Methods:
        return {
            "/kvstore.v1.Changes/List": self._method(pb.ChangesListRequest, self._list),
            "/kvstore.v1.Changes/Versions": self._method(pb.ChangesVersionsRequest, self._versions),
        }

    def _method[Request: (pb.ChangesListRequest, pb.ChangesVersionsRequest)](
        self, kind: type[Request], search: Callable[[UnaryCall, Request], Job[Message]]
    ) -> UnaryMethod:
        context = self._context

        def read(call: UnaryCall, request: Request) -> None:
            def answer() -> Job[None]:
                if not request.key:
                    raise errors.EmptyKey
                context.guard.check(call, request)
                revision = context.machine.revision
                context.reply(call, (yield from search(call, request)), revision)

            context.read(call, lambda: context.long_calls.run(call, answer, partial(fail, call)))

        return context.unary(kind, read)

    def _list(self, call: UnaryCall, request: pb.ChangesListRequest) -> Job[Message]:
        guard, response = self._context.guard, pb.ChangesListResponse()
        ranges = [key_range(request.key, request.range_end)]
        if guard.enabled:
            access = guard.access(guard.identity(call))
            if not access.may_read(request.key, request.range_end):
                ranges = access.reads.within(*ranges[0])
                for start, end in ranges:
                    response.readable.add(key=start, range_end=end or b"\0")
        position = _start_position(request.max_revision, self._context.machine.revision)
        if len(request.next) == REVISION.size:
            position = min(position, request.next)
        if request.locate:
            yield from self._locate(request.until_ms, position, response)
        else:
            yield from self._changes(request, ranges, position, response)
        return response

    def _changes(
        self,
        request: pb.ChangesListRequest,
        ranges: list[KeyRange],
        position: bytes,
        response: pb.ChangesListResponse,
    ) -> Job[None]:
        """Adds the matching changes that precede `position` to the response."""
        storage, limit = self._context.machine.storage, _limit(request.limit)
        for _ in range(SEARCHED_PIECES_MAX):
            piece = storage.change_log.below(position)
            first_ms, last_ms = (0, 0) if piece is None else piece.span_ms
            is_early_enough = not request.until_ms or first_ms <= request.until_ms
            if piece is None or (is_early_enough and not storage.change_log.excludes_keys):
                first = max(request.min_revision, (piece.last_revision if piece else FIRST_REVISION) + 1)
                if first <= _revision_below(position):
                    response.unlogged.add(first=first, last=_revision_below(position))
            if piece is None:
                return
            if is_early_enough:
                for change in heapq.merge(*map(piece.changes, ranges), key=_position, reverse=True):
                    if change.revision < request.min_revision:
                        return
                    if not _matches_filters(change, request):
                        continue
                    if len(response.changes) == limit:
                        response.next = REVISION.pack(change.revision, change.sub + 1)
                        return
                    response.changes.append(_to_message(change))
            position = piece.first
            if main_of(position) < request.min_revision or 0 < last_ms < request.since_ms:
                return
            yield
        response.next = position

    def _locate(self, at_ms: int, position: bytes, response: pb.ChangesListResponse) -> Job[None]:
        """Finds the revision that was current at `at_ms`. The changes of all keys are searched, whatever the user may
        read, since only revision numbers are returned."""
        machine, revision_range = self._context.machine, response.located
        revision_range.last = machine.revision
        for _ in range(SEARCHED_PIECES_MAX):
            piece = machine.storage.change_log.below(position)
            if piece is None:
                revision_range.first = FIRST_REVISION
                return
            for first, last, changed_ms in piece.times():
                if changed_ms <= at_ms:
                    revision_range.first = min(last, revision_range.last)
                    return
                revision_range.last = first - 1
            position = piece.first
            yield
        response.next = position

    def _versions(self, call: UnaryCall, request: pb.ChangesVersionsRequest) -> Job[Message]:
        machine, change_log = self._context.machine, self._context.machine.storage.change_log
        keyspace, limit = machine.keyspace, _limit(request.limit)
        response, compacted = pb.ChangesVersionsResponse(), keyspace.compact_revision
        current, remaining_bytes = keyspace.current(request.key), VERSIONS_BYTES
        record: Buffer | None = None if current is None else current.record
        if record is not None:
            record = version_at(
                record, _start_position(request.max_revision, machine.revision), keyspace.version
            )
        while record is not None:
            revision, is_deleted = main_of(record), bool(record[FLAGS_AT])
            if is_deleted and revision < compacted:
                break  # compaction has removed this tombstone, or is about to
            if len(response.versions) == limit or remaining_bytes <= 0:
                response.more = True
                return response
            at_ms, author = change_log.author_of(request.key, revision, REVISION.unpack_from(record)[1])
            change = _to_message(LoggedChange(revision, 0, request.key, is_deleted, at_ms, author))
            pair = None if is_deleted else KeyValue.FromString(bytes(record[KV_AT:]))
            response.versions.append(pb.Version(change=change, kv=pair))
            remaining_bytes -= len(record)
            previous = bytes(record[PREVIOUS_AT:ANCHOR_AT])
            if previous == NO_REVISION:
                return response
            if revision <= compacted:
                break
            # author_of() has parsed a chunk of the audit log, which is charged as an eighth of a time slice.
            if keyspace.budget.should_yield(keyspace.budget.items // 8, len(record)):
                yield
            record = keyspace.version(previous)
        response.compacted = compacted > 0
        return response


def _start_position(requested: int, revision: int) -> bytes:
    """Returns the highest position to search, excluding a partially applied command above the current revision."""
    return bound(min(requested, revision) if requested > 0 else revision)


def _revision_below(position: bytes) -> int:
    """Returns the newest revision that has changes before `position`."""
    return main_of(position) - (position == REVISION.pack(main_of(position), 0))


def _position(change: LoggedChange) -> tuple[int, int]:
    return change.revision, change.sub


def _limit(requested: int) -> int:
    return min(requested, LIMIT_MAX) if requested > 0 else LIMIT_MAX


def _matches_filters(change: LoggedChange, request: pb.ChangesListRequest) -> bool:
    author = change.author
    return (
        (not request.since_ms or change.at_ms >= request.since_ms)
        and (not request.until_ms or 0 < change.at_ms <= request.until_ms)
        and (not request.user or request.user in (author.user, author.certificate))
        and (not request.address or request.address == author.address)
    )


def _to_message(change: LoggedChange) -> pb.Change:
    author = change.author
    return pb.Change(
        revision=change.revision,
        key=change.key,
        deleted=change.deleted,
        at_ms=change.at_ms,
        user=author.user,
        address=author.address,
        certificate=author.certificate,
        call=author.call,
    )
