"""Makes all members prepare a large deletion before it is proposed (state/apply/deletions.py), so that applying it does
not block other writes. To prepare a deletion, a member collects the affected keys in the background. Pure.

    prepare() ─► queue ─► all members prepare ─► all are ready, or the wait times out ─► propose()

Correctness does not depend on the responses: a member that is not ready, or does not support the request, only takes
longer to apply the entry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore import log
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.member.state.apply.deletions import KEPT_S, Selection
from kvstore.pb.internal_pb2 import PrepareDeletions
from raft import membership

POLL_S: Final = 0.002
ROUND_TRIP_S: Final = 0.05
"""The other members get this many seconds to prepare, plus twice the time that this member took."""


class LargeDeletions:
    """Coordinates the preparation of this member's large deletions, and prepares those that other members request."""

    def __init__(
        self,
        driver: Driver,
        peers: PeerTransport,
        *,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._driver = driver
        self._peers = peers
        self._now = now
        self._call_later = call_later
        self._queue: deque[tuple[list[Selection], Callable[[], None]]] = deque()
        """The queued deletions. Only the first is being prepared, because each preparation takes memory."""

    def prepare(self, selections: list[Selection], propose: Callable[[], None]) -> None:
        """Prepares the deletions on all members, then calls propose() once, asynchronously."""
        self._queue.append((selections, propose))
        if len(self._queue) == 1:
            self._prepare_first()

    def _prepare_first(self) -> None:
        """Asks all members to prepare the deletions at the head of the queue."""
        selections, _ = self._queue[0]
        began = self._now()
        request = PrepareDeletions()
        for start, end, lease in selections:
            request.selections.add(start=start, end=end, lease=lease)
        pending_peers = set(membership.peers(self._driver.node.conf, self._driver.member_id))

        def responded(peer: int, response: bytes | None, problem: Exception | None) -> None:
            pending_peers.discard(peer)

        def await_others() -> None:
            deadline = began + 2 * (self._now() - began) + ROUND_TRIP_S
            self._poll_until(lambda: not pending_peers, deadline, self._propose)

        for peer in sorted(pending_peers):
            self._peers.request(
                peer,
                PeerMessage.PREPARE_DELETIONS,
                request.SerializeToString(),
                KEPT_S,
                partial(responded, peer),
            )
        self._prepare_locally(selections, await_others)

    def _propose(self) -> None:
        _, propose = self._queue.popleft()
        if self._queue:
            self._prepare_first()
        log.contained(propose)

    def serve(self, payload: bytes, reply: Callable[[bytes], None]) -> None:
        """Prepares the deletions that another member requests, then responds."""
        requested_selections = PrepareDeletions.FromString(payload).selections
        selections = [
            Selection(selection.start, selection.end or None, selection.lease)
            for selection in requested_selections
        ]
        self._prepare_locally(selections, partial(reply, b""))

    def _prepare_locally(self, selections: list[Selection], then: Callable[[], None]) -> None:
        """Prepares the deletions locally, then calls then(). Waits at most KEPT_S, because clients may write keys
        faster than they can be rescanned."""
        machine, now = self._driver.machine, self._now()
        for selection in selections:
            machine.deletions.prepare(selection, now)
        self._driver.wake()

        def is_ready() -> bool:
            return all(map(machine.deletions.is_ready, selections))  # a snapshot replaces machine.deletions

        self._call_later(POLL_S, partial(self._poll_until, is_ready, now + KEPT_S, then))

    def _poll_until(self, condition: Callable[[], bool], deadline: float, then: Callable[[], None]) -> None:
        if condition() or self._now() >= deadline:
            then()
        else:
            self._call_later(POLL_S, partial(self._poll_until, condition, deadline, then))
