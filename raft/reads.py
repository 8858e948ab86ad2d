"""ReadIndex (thesis 6.4): a read returns a commit index that covers every write acknowledged before the request.

The leader records its commit index, confirms with a round of heartbeats that it still leads, and then answers. Round
numbers are never reused within a term, and a heartbeat response carries both the term and the round number, so a late
response cannot confirm a newer round (see etcd bug 20418).
"""

from dataclasses import dataclass, field

from raft import membership
from raft.types import ConfState, Index, NodeID


@dataclass(slots=True, frozen=True)
class ReadState:
    """The read with this context may be served once the state machine has applied index."""

    context: int
    index: Index


@dataclass(slots=True)
class ReadRound:
    """Reads that share one round of heartbeats."""

    number: int
    index: Index  # the commit index when the round started
    requests: list[tuple[NodeID, int]]  # (the node that asked, the context of its read)
    acknowledged: set[NodeID] = field(default_factory=set)


class LeaderReads:
    """The leader's read rounds. A request waits in `queued` until the next round starts. The first round starts when
    the leader has committed an entry of its own term: until then its commit index may be out of date."""

    def __init__(self) -> None:
        self.queued: list[tuple[NodeID, int]] = []
        self._rounds: list[ReadRound] = []
        self._last_number = 0

    def start(self, index: Index) -> int:
        """Starts a round for all queued requests. Returns its number, which the heartbeats carry."""
        self._last_number += 1
        self._rounds.append(ReadRound(self._last_number, index, self.queued))
        self.queued = []
        return self._last_number

    @property
    def open_round(self) -> int:
        """The number of the newest unconfirmed round, or 0. Every heartbeat repeats this number, in case an earlier
        heartbeat was lost."""
        return self._rounds[-1].number if self._rounds else 0

    def acknowledge(self, node: NodeID, number: int, *, leader: NodeID, conf: ConfState) -> list[ReadRound]:
        """Counts the node's answer for round `number` and all earlier ones. Returns the rounds that it confirmed."""
        confirmed_count = 0
        for at, round_ in enumerate(self._rounds):
            if round_.number > number:
                break
            round_.acknowledged.add(node)
            if membership.has_quorum(conf, {leader, *round_.acknowledged}):
                confirmed_count = at + 1
        done, self._rounds = self._rounds[:confirmed_count], self._rounds[confirmed_count:]
        return done

    def close(self) -> list[tuple[NodeID, int]]:
        """Removes and returns all unanswered requests."""
        waiting = [request for round_ in self._rounds for request in round_.requests] + self.queued
        self._rounds, self.queued = [], []
        return waiting
