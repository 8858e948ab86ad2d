"""What the leader knows about one follower, and whether it may send to it.

    PROBE      `next` is a guess. One message is sent at a time, until a response confirms the guess.
    REPLICATE  `next` is confirmed. Entries are sent before earlier ones are acknowledged, up to a limit.
    SNAPSHOT   the follower needs entries that the log no longer holds. Nothing is sent until it has the snapshot.

`match` is the last index known to be replicated on the follower, and `next` is the first index to send.
Invariants: match < next. match never decreases while the leader leads, in whatever order replies arrive.
"""

from collections import deque
from enum import IntEnum

from raft.types import Index


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """The leader's replication state and send window for one follower."""

    __slots__ = (
        "_inflight",
        "commit_sent",
        "inflight_bytes",
        "match",
        "needs_loss_check",
        "next",
        "pending_snapshot",
        "probe_sent",
        "reading",
        "recent_active",
        "state",
    )

    def __init__(self, next_index: Index) -> None:
        # Up to this index, the follower's log equals the leader's, and the follower has stored it durably.
        self.match: Index = 0
        # The first entry to send next.
        self.next: Index = next_index
        self.state = ProgressState.PROBE
        # In PROBE: a message is in flight, so nothing is sent until its response or a heartbeat response arrives.
        self.probe_sent = False
        # The follower has answered since the leader last checked that it has a quorum.
        self.recent_active = False
        # In SNAPSHOT: the index of the snapshot that is being sent. Otherwise 0.
        self.pending_snapshot: Index = 0
        # The highest commit index that was sent to the follower.
        self.commit_sent: Index = 0
        # The follower answered a heartbeat but lacks entries. If they were sent, they may have been lost.
        self.needs_loss_check = False
        # In REPLICATE: the first of the entries that the driver is reading for the follower. Otherwise 0.
        self.reading: Index = 0
        # In REPLICATE: (last index, bytes) of each message that is not acknowledged yet, oldest first.
        self._inflight: deque[tuple[Index, int]] = deque()
        # The sum of the bytes in _inflight.
        self.inflight_bytes = 0

    def __repr__(self) -> str:
        return f"<Progress {self.state.name.lower()} match={self.match} next={self.next}>"

    def is_paused(self, *, messages_max: int, bytes_max: int) -> bool:
        """Whether no entries may be sent for the moment. The bounds apply to unacknowledged messages."""
        if self.state == ProgressState.PROBE:
            return self.probe_sent
        if self.state == ProgressState.SNAPSHOT:
            return True
        return self.reading > 0 or len(self._inflight) >= messages_max or self.inflight_bytes >= bytes_max

    def sent(self, last: Index, size_bytes: int) -> None:
        """Records that an AppendEntries whose last entry is `last` was sent."""
        if self.state == ProgressState.REPLICATE:
            self.next = last + 1
            self._inflight.append((last, size_bytes))
            self.inflight_bytes += size_bytes
        else:
            self.probe_sent = True

    def accepted(self, index: Index) -> bool:
        """Records that the follower holds the leader's entries up to `index`. Returns whether `match` increased."""
        self.next = max(self.next, index + 1)
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        if index <= self.match:
            return False
        self.match = index
        return True

    def rejected(self, index: Index, retry_after: Index) -> bool:
        """Records that the follower's log differs at `index`, and may match up to `retry_after`. Returns False if the
        reply is stale."""
        if self.state == ProgressState.REPLICATE:
            if index <= self.match:
                return False
            self.become_probe()
            return True
        if self.state == ProgressState.SNAPSHOT or index != self.next - 1:
            return False
        self.next = max(min(index, retry_after + 1), self.match + 1)
        self.probe_sent = False
        return True

    def become_probe(self) -> None:
        if self.state == ProgressState.SNAPSHOT:
            self.next = max(self.match + 1, self.pending_snapshot + 1)
        else:
            self.next = self.match + 1
        self._enter(ProgressState.PROBE)

    def become_replicate(self) -> None:
        self.next = self.match + 1
        self._enter(ProgressState.REPLICATE)

    def become_snapshot(self, index: Index) -> None:
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.pending_snapshot = self.reading = 0
        self._inflight.clear()
        self.inflight_bytes = 0
