"""The clock by which leases expire. It stops while the cluster cannot accept renewals, so that a client does not lose
its lease because of the cluster's own trouble. Pure.

There are two kinds of trouble:

stall    The leader makes no progress: its process does not run, it hears from no quorum, or it cannot apply committed
         entries, as with a full write buffer. A stalled leader cannot remove leases in any case, so the clock stops for
         the whole stall, however long that takes.
delay    The cluster works, but some member is slow to serve a renewal, or a TLS handshake, login, grant or announcement
         that must precede a renewal. The member reports the delay to the leader, whose clock then stops for about as
         long. Clients can cause delays, so these stops are limited by a budget. The end of a stall and a slow election
         count as delays too, because clients need time to reconnect.

A slow follower that serves no such request delays no renewal, and reports nothing.

Only the leader's clock matters. It never runs faster than real time, so no lease expires early.
"""

import math
import struct
from collections.abc import Callable
from typing import Final

from kvstore import log
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.shared.token_bucket import TokenBucket
from raft.membership import has_quorum

TOLERATED_MIN_S: Final = 0.2
"""Stalls and delays of up to this many seconds, or two heartbeat intervals if that is longer, do not stop the clock.
Clients renew early enough to absorb them."""
RECOVERY_S: Final = 1.0
"""The maximum number of seconds for which the clock stays stopped after a delay. This covers a client's pause between
attempts."""
STOP_MAX_S: Final = 10.0
"""The maximum number of seconds for which a single report stops the clock."""
BUDGET_S: Final = 60.0
BUDGET_PER_S: Final = 0.5
"""Delays may stop the clock for BUDGET_S plus the fraction BUDGET_PER_S of the elapsed time. Continuous delays thus
stop it for two minutes, after which it runs at half speed. Two minutes are enough for a member to verify the passwords
of a full queue of logins at the default bcrypt cost."""
LOGGED_FROM_S: Final = 2.0
"""Stops that are shorter than this many seconds are not logged."""

_STOP_SECONDS: Final = struct.Struct(">f")


class LeaseClock:
    """Measures the time during which the cluster could accept renewals, in monotonic seconds."""

    def __init__(
        self, driver: Driver, peers: PeerTransport, *, now: Callable[[], float], interval_s: float
    ) -> None:
        """`now` returns the real time, and `interval_s` is the time between two calls of tick()."""
        self._driver = driver
        self._peers = peers
        self._now = now
        self._interval_s = interval_s
        self._tolerated_s = max(TOLERATED_MIN_S, 2 * interval_s)
        self._budget = TokenBucket(per_s=BUDGET_PER_S, burst=BUDGET_S, now=now())
        self.is_stopped = False
        self._total_stopped_s = 0.0
        """The total duration of all stops, as of the last tick."""
        self._runs_until = math.inf
        """The real time at which the clock stops unless tick() is called first. The clock therefore also stops while
        the process is paused."""
        self._delayed_until = 0.0
        self._slow_until = 0.0
        """The end of this member's last delay, including the time to recover from it."""
        self._lagging_until = 0.0  # the same for the last lag of the event loop
        self._unreported_lag_s = 0.0
        """The last lag of the event loop, unless it was reported. A request may have waited in a socket meanwhile."""
        self._has_served_request = False  # note_request() was called since the last tick
        self._ticked_at = math.inf
        self._stopped_at = 0.0
        self._wait_starts: dict[int, float] = {}
        """The start time of each request that begin_wait() has registered, oldest first."""
        self._last_wait_id = 0
        self._had_leader_at = -math.inf
        self._has_quorum_until = -math.inf
        self._applied_index = 0
        self._applied_at = now()
        """When the member last applied an entry, or had none to apply."""

    def now(self) -> float:
        return min(self._now(), self._runs_until) - self._total_stopped_s

    @property
    def is_member_slow(self) -> bool:
        """Whether this member is slow, or was slow recently. Its clients may then switch to another member."""
        return self._now() < self._slow_until or self.has_lagged

    @property
    def has_lagged(self) -> bool:
        """Whether this member's event loop has just lagged, so that its state may be out of date."""
        now = self._now()
        return now < self._lagging_until or now - self._ticked_at > self._interval_s + self._tolerated_s

    @property
    def has_quorum(self) -> bool:
        """Whether this member has just heard from a quorum. After a lag, it may have read old messages instead."""
        now = self._now()
        if now > self._has_quorum_until:  # Every renewal asks, so the peers are not counted each time.
            self._has_quorum_until = now - self._without_quorum_s(now) + self._tolerated_s
        return now <= self._has_quorum_until and not self.has_lagged

    def note_request(self) -> None:
        """Records that this member has received or answered a request on which a renewal depends. If the event loop has
        just lagged, that lag has delayed the request, and is reported."""
        self._has_served_request = True
        if self._unreported_lag_s:
            lag_s, self._unreported_lag_s = self._unreported_lag_s, 0.0
            if self._now() < self._slow_until:
                self.report_delay(lag_s)

    def begin_wait(self) -> int:
        """Registers a request on which a renewal depends, and returns the argument for end_wait(). The request counts
        as a delay once it has been pending for longer than the tolerated time."""
        self.note_request()
        self._last_wait_id += 1
        self._wait_starts[self._last_wait_id] = self._now()
        return self._last_wait_id

    def end_wait(self, wait_id: int) -> None:
        del self._wait_starts[wait_id]

    def report_delay(self, delay_s: float, next_report_s: float = 0.0) -> None:
        """Reports that this member has delayed a request on which a renewal depends. `next_report_s` is the time until
        the caller can report again if the trouble continues."""
        if delay_s <= self._tolerated_s:
            return
        stop_s = min(delay_s, RECOVERY_S + next_report_s)
        self._slow_until = max(self._slow_until, self._now() + stop_s)
        if self._driver.is_leader:
            self._stop_for(stop_s)
        elif self._driver.leader_id:
            self._peers.notify(
                self._driver.leader_id, PeerMessage.RENEWALS_DELAYED, _STOP_SECONDS.pack(stop_s)
            )

    def noticed(self, from_id: int, payload: bytes) -> None:
        """Handles another member's report of a delay."""
        if len(payload) == _STOP_SECONDS.size:
            (stop_s,) = _STOP_SECONDS.unpack(payload)
            if stop_s > 0:
                self._stop_for(stop_s)

    def _stop_for(self, stop_s: float) -> None:
        self._delayed_until = max(self._delayed_until, self._now() + min(stop_s, STOP_MAX_S))

    def tick(self, late_s: float) -> None:
        """Decides whether the clock runs until the next tick. `late_s` is the delay of this call, in seconds."""
        driver, now = self._driver, self._now()
        self._total_stopped_s += max(0.0, now - self._runs_until)
        self._ticked_at = now
        self._handle_lag(late_s)
        if not driver.unapplied or driver.machine.applied_index != self._applied_index:
            self._applied_index, self._applied_at = driver.machine.applied_index, now
        if self._wait_starts:
            self.report_delay(now - next(iter(self._wait_starts.values())))
        is_stopped = False
        if driver.is_leader and len(driver.machine.lessor):
            stalled_s = max(now - self._applied_at, self._without_quorum_s(now))
            self.report_delay(max(stalled_s, now - self._had_leader_at - self._interval_s))
            # A stall uses up the budget too. Otherwise alternating stalls and delays could stop the clock forever.
            is_delayed = now < self._delayed_until and self._budget.take(now, self._interval_s + late_s)
            is_stopped = is_delayed or stalled_s > self._tolerated_s
        if driver.leader_id:
            self._had_leader_at = now
        self._runs_until = now if is_stopped else now + self._interval_s + self._tolerated_s
        if is_stopped and not self.is_stopped:
            self._stopped_at = now
        elif self.is_stopped and not is_stopped and now - self._stopped_at >= LOGGED_FROM_S:
            log.info("extended all leases because renewals were delayed", by=f"{now - self._stopped_at:.1f}s")
        self.is_stopped = is_stopped

    def _handle_lag(self, lag_s: float) -> None:
        """Reports the event loop's lag if it has delayed a request. All renewals depend on the leader."""
        if lag_s > self._tolerated_s:
            self._lagging_until = max(self._lagging_until, self._now() + min(lag_s, RECOVERY_S))
        has_served_request, self._has_served_request = self._has_served_request, False
        if has_served_request or self._driver.is_leader:
            self.report_delay(lag_s)
        elif lag_s > self._tolerated_s:
            self._unreported_lag_s = lag_s
            self._slow_until = max(self._slow_until, self._now() + min(lag_s, RECOVERY_S))

    def _without_quorum_s(self, now: float) -> float:
        """Returns the seconds since this member last heard from a quorum, or 0 if it never has."""
        driver = self._driver
        conf, responsive_members = driver.node.conf, {driver.member_id}
        if has_quorum(conf, responsive_members):
            return 0.0
        for member_id in sorted(driver.heard_at, key=lambda peer: -driver.heard_at[peer]):
            responsive_members.add(member_id)
            if has_quorum(conf, responsive_members):
                return now - driver.heard_at[member_id]
        return 0.0
