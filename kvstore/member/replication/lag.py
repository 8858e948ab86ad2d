"""Tells which members are behind: they have not applied an entry that another member applied seconds ago. Pure.

Raft does not tell a follower that. A heartbeat carries only the commit index up to which the follower's log matches,
and on a slow link it waits behind the entries. Every member therefore sends its applied index to all others, including
the followers, whose connections to each other carry no backlog. A burst of writes that delays all members alike puts
none of them behind.
"""

import math
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from raft import membership
from raft.progress import ProgressState

BEHIND_ELECTION_TIMEOUTS: Final = 3
"""The lag from which a member is behind. A member without a leader closes its watches after the same time."""
TARGETS_MAX: Final = 64
_NOTICE: Final = struct.Struct(">Qf??")
"""The sender's applied index, the two fields of its Lag, and whether it is sending the receiver a snapshot."""


class Lag(NamedTuple):
    seconds: float
    needs_snapshot: bool  # whether the member is receiving a snapshot, or catching up after one


class LagMonitor:
    """Measures this member's lag, and collects that of the others."""

    def __init__(
        self, driver: Driver, peers: PeerTransport, *, now: Callable[[], float], election_timeout_s: float
    ) -> None:
        self._driver = driver
        self._peers = peers
        self._now = now
        self._interval_s = election_timeout_s
        self.limit_s = BEHIND_ELECTION_TIMEOUTS * election_timeout_s
        self._sent_at = -math.inf
        self._targets: deque[tuple[int, float]] = deque()  # an index that others have applied, and since when
        self._needs_snapshot = False
        self._reports: dict[int, tuple[Lag, float]] = {}  # by member, with the time of the notice

    def own(self) -> Lag:
        applied_index = self._driver.machine.applied_index
        while self._targets and self._targets[0][0] <= applied_index:
            self._targets.popleft()
            self._needs_snapshot &= bool(self._targets) and self._now() >= self._targets[0][1] + self.limit_s
        return Lag(self._now() - self._targets[0][1] if self._targets else 0.0, self._needs_snapshot)

    @property
    def is_behind(self) -> bool:
        return self.own().seconds >= self.limit_s

    def members_behind(self) -> dict[int, Lag]:
        """Returns the lag of each member that is behind, by its ID. A silent member is not included."""
        lags = {member: lag for member, (lag, at) in self._reports.items() if self._now() < at + self.limit_s}
        lags[self._driver.member_id] = self.own()
        return {member: lag for member, lag in lags.items() if lag.seconds >= self.limit_s}

    def tick(self) -> None:
        """Sends the notices once per election timeout."""
        if self._now() < self._sent_at + self._interval_s:
            return
        driver, own, self._sent_at = self._driver, self.own(), self._now()
        peers = membership.peers(driver.node.conf, driver.member_id)
        self._reports = {member: report for member, report in self._reports.items() if member in peers}
        for peer in peers:
            progress = driver.node.progress.get(peer)
            is_sending = progress is not None and progress.state is ProgressState.SNAPSHOT
            notice = _NOTICE.pack(driver.machine.applied_index, *own, is_sending)
            self._peers.notify(peer, PeerMessage.APPLIED, notice)

    def noticed(self, from_id: int, payload: bytes) -> None:
        """Handles another member's notice."""
        if len(payload) < _NOTICE.size:
            return
        index, lag_s, needs_snapshot, is_sending = _NOTICE.unpack_from(payload)
        self._reports[from_id] = Lag(lag_s, needs_snapshot), self._now()
        if index > (self._targets[-1][0] if self._targets else self._driver.machine.applied_index):
            since = self._targets.pop()[1] if len(self._targets) >= TARGETS_MAX else self._now()
            self._targets.append((index, since))
        self._needs_snapshot |= is_sending and bool(self._targets)
