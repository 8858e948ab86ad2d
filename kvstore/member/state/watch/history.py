"""Reads past changes in order: either those of all keys, or only those of a few keys. Pure."""

import heapq
from collections.abc import Iterator
from typing import Final, Protocol

from kvstore.member.state.encoding.key_ranges import KeyRange
from kvstore.member.state.encoding.records import ANCHOR_AT, DEPTH_AT, POSITION_SIZE, PREVIOUS_AT, bound
from kvstore.shared.scheduler import Budget

PAUSED: Final = b""
"""VersionChains.records() yields this instead of a record when the step's budget is exhausted."""


class History(Protocol):
    """The key space (mvcc/keyspace.py), which describes these members."""

    revision: int
    compact_revision: int

    @property
    def changing(self) -> bool: ...

    def history(self, revision: int, sub: int = 0) -> Iterator[bytes]: ...

    def before(self, record: bytes) -> bytes | None: ...

    def newest_links(self, keys: KeyRange, count_max: int) -> list[bytes] | None: ...

    def version(self, position: bytes) -> bytes | None: ...


class VersionChains:
    """Reads the changes of a few keys by following the links between their versions, so that it reads no other key's
    history. It covers the revisions up to `last_revision`, which was the newest when it was created.

    The links point backward (encoding/records.py), but events are needed oldest first. Each key therefore has a stack
    of links, which leads from its newest version to its oldest unread one: first from anchor to anchor, then along
    `previous`. For n versions, a stack has at most n/64 + 64 items, and each version is read at most twice."""

    def __init__(
        self, history: History, newest_links: list[bytes], first_revision: int, budget: Budget
    ) -> None:
        """`newest_links` is the result of History.newest_links() for the keys."""
        self.last_revision = history.revision
        self._history = history
        self._budget = budget
        self._read_to = bound(first_revision - 1)  # the position of the last version that was read
        self._incomplete = [[links] for links in newest_links if links[:POSITION_SIZE] > self._read_to]
        """The stacks that may not end with the key's oldest unread version yet."""
        self._complete: list[tuple[bytes, list[bytes]]] = []
        """A heap of the other stacks, each with the position of its last item."""

    def records(self) -> Iterator[bytes]:
        """Yields the unread records in order, or PAUSED. A record counts as read only when the next one is requested,
        so the caller may stop at any record, and gets that record again from the next call."""
        while self._incomplete or self._complete:
            if self._incomplete:
                if self._budget.is_exhausted:
                    yield PAUSED
                self._extend(self._incomplete[-1])
                continue
            position, stack = self._complete[0]
            record = self._history.version(position)
            if record is not None:
                yield record
            self._read_to = position
            heapq.heappop(self._complete)
            stack.pop()
            if stack:
                self._incomplete.append(stack)

    def _extend(self, stack: list[bytes]) -> None:
        """Adds an earlier unread version to the last incomplete stack, or finds that the stack is complete."""
        links = stack[-1]
        for position in (links[ANCHOR_AT:DEPTH_AT], links[PREVIOUS_AT:ANCHOR_AT]):
            record = self._history.version(position) if position > self._read_to else None
            if record is not None:
                self._budget.charge(1, len(record))
                stack.append(record[:DEPTH_AT])
                return
        heapq.heappush(self._complete, (links[:POSITION_SIZE], self._incomplete.pop()))
