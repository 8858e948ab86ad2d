"""Makes all members prepare a large deletion before it is proposed (state/apply/deletions.py), so that applying it does
not block other writes. To prepare a deletion, a member collects the affected keys in the background. Pure.

    run() ─► queue ─► all members prepare ─► all are ready, or the wait times out ─► propose() ─► applied

A deletion leaves the queue only with its outcome, so two of them never share a log entry. The state machine does not
prepare the next one until it has the memory for it.

Correctness does not depend on the responses: a member that is not ready, or does not support the request, only takes
longer to apply the entry.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvstore import errors, log
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.oversized_leases import is_oversized
from kvstore.member.replication.proposals import Done
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.apply.deletions import KEPT_S, Selection
from kvstore.pb.internal_pb2 import PrepareDeletions
from raft import membership

POLL_S: Final = 0.002
ROUND_TRIP_S: Final = 0.05
"""The other members get this many seconds to prepare, plus twice the time that this member took."""


class Deletion(NamedTuple):
    """A command that deletes many keys. Both functions must call the callback that they receive exactly once."""

    selections: list[Selection]
    propose: Callable[[Done], None]
    done: Done
    propose_part: Callable[[Done], None] | None = None
    """Proposes the next step toward deleting an oversized lease (oversized_leases.py)."""


class _Turn:
    """The callback of the running deletion's commands (proposals.Done)."""

    def __init__(self, deletion: Deletion, finish: Done) -> None:
        self.deletion = deletion
        self._finish = finish

    @property
    def is_abandoned(self) -> bool:
        return bool(getattr(self.deletion.done, "is_abandoned", False))

    def __call__(self, outcome: Outcome) -> None:
        self._finish(outcome)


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
        self._queue: deque[Deletion] = deque()
        """The deletions that have no outcome yet. Only the first is running."""

    def run(self, deletion: Deletion) -> None:
        """Queues a deletion, prepares it on all members and proposes it, asynchronously."""
        self._queue.append(deletion)
        if len(self._queue) == 1:
            self._start_first()

    def _start_first(self) -> None:
        self._call_later(0.0, partial(self._continue, _Turn(self._queue[0], self._finish)))

    def _continue(self, turn: _Turn) -> None:
        selections, _, _, propose_part = turn.deletion
        if turn.is_abandoned:
            turn(errors.RequestTimeout())
        elif propose_part is not None and is_oversized(self._driver.machine, selections[0].lease):
            propose_part(partial(self._part_deleted, turn))
        else:
            self._prepare(selections, partial(self._propose, turn))

    def _part_deleted(self, turn: _Turn, outcome: Outcome) -> None:
        if isinstance(outcome, tuple):
            self._call_later(0.0, partial(self._continue, turn))
        else:
            turn(outcome)

    def _propose(self, turn: _Turn) -> None:
        if turn.is_abandoned:  # a client that gave up may have sent a newer write
            turn(errors.RequestTimeout())
        else:
            turn.deletion.propose(turn)

    def _finish(self, outcome: Outcome) -> None:
        deletion = self._queue.popleft()
        if self._queue:
            self._start_first()
        log.contained(deletion.done, outcome)

    def _prepare(self, selections: list[Selection], then: Callable[[], None]) -> None:
        """Asks all members to prepare the deletions, then calls then()."""
        began = self._now()
        request = PrepareDeletions()
        for start, end, lease in selections:
            request.selections.add(start=start, end=end, lease=lease)
        pending_peers = set(membership.peers(self._driver.node.conf, self._driver.member_id))

        def responded(peer: int, response: bytes | None, problem: Exception | None) -> None:
            pending_peers.discard(peer)

        def await_others() -> None:
            deadline = began + 2 * (self._now() - began) + ROUND_TRIP_S
            self._poll_until(lambda: not pending_peers, deadline, then)

        for peer in sorted(pending_peers):
            self._peers.request(
                peer,
                PeerMessage.PREPARE_DELETIONS,
                request.SerializeToString(),
                KEPT_S,
                partial(responded, peer),
            )
        self._prepare_locally(selections, await_others)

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
