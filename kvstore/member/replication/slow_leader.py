"""Transfers leadership if the leader's host is significantly slower than another member's. Pure.

The leader compares the delays that all members measure (member_delays.py), up to ten times per second. For a short time
after a transfer, the former leader reports at least the delay that it had as the leader. Otherwise it could seem faster
merely because a follower has less work. That time doubles with each transfer, until the member has been fast as the
leader again. Members that are all too slow to lead therefore rarely pass leadership around.
"""

import math
from collections.abc import Mapping
from typing import Final

from kvstore import log
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.member_delays import BASELINE_WRITE_S, MemberDelays

TIMES_SLOWER: Final = 3.0
SLOW_INTERVALS: Final = 4
"""The leader steps down when it has been TIMES_SLOWER times slower than another voter in this many measurements. Each
measurement in which the leader is not that slow lowers the count by one."""
PAUSE_S: Final = 10.0  # the minimum time between an election or a transfer, and the next transfer
REMEMBERED_S: Final = 15.0
"""After its first transfer, a former leader keeps reporting the delay that it had as the leader for this many
seconds."""
REMEMBERED_MAX_S: Final = 600.0
ENTRIES_BEHIND_MAX: Final = 1_000  # a voter that lags by more entries is not a candidate


class SlowLeader:
    """Detects that this member is a slow leader, and transfers leadership to the fastest voter."""

    def __init__(self, driver: Driver, delays: MemberDelays, *, enabled: bool) -> None:
        """`enabled` is --slow-leader-transfer. If it is false, the delays are only measured."""
        self._driver = driver
        self._delays = delays
        self._enabled = enabled
        self._pause_began_at = math.inf  # when this member became leader or last attempted a transfer
        self._slow_intervals = 0
        self._forget_at = self._remembered_s = 0.0
        self._delay_at_transfer = 0.0
        self.transfers = 0

    def tick(self, now: float, late_s: float) -> None:
        """Compares the delays. Call it on every heartbeat, with `late_s` as the delay of that heartbeat."""
        delays = self._delays
        if not delays.tick(now, late_s):
            return
        if now >= self._forget_at:
            delays.reported_min_s = 0.0
        # Use each value once: a member that has stopped responding may have become as slow as this one.
        peer_delays, delays.others = delays.others, {}
        if not self._driver.is_leader or not self._enabled:
            self._pause_began_at, self._slow_intervals = math.inf, 0
            return
        self._pause_began_at = min(self._pause_began_at, now)
        own_delay = delays.own
        candidates = {node: peer_delays[node] for node in self._candidates() if node in peer_delays}
        transferee = self.successor(own_delay.total, candidates) if candidates else None
        if now - self._pause_began_at < PAUSE_S:
            return
        if transferee is None:
            if TIMES_SLOWER * own_delay.total < self._delay_at_transfer:
                self._remembered_s = 0.0
            return
        self._remembered_s = min(max(REMEMBERED_S, 2 * self._remembered_s), REMEMBERED_MAX_S)
        self._pause_began_at, self._slow_intervals = now, 0
        self._forget_at = now + self._remembered_s
        self._delay_at_transfer = delays.reported_min_s = own_delay.total
        self.transfers += 1
        log.warn(
            f"transferring leadership because this host is the slowest: disk {1e3 * own_delay.disk:.1f} ms,"
            f" processor {1e3 * own_delay.processor:.1f} ms, network {1e3 * own_delay.network:.1f} ms",
            transferee=f"{transferee:x}",
            its_sum_ms=round(1e3 * peer_delays[transferee], 1),
        )
        self._driver.transfer_leadership(transferee)

    def successor(self, own: float, others: Mapping[int, float]) -> int | None:
        """Returns the member that should take over if this member has been significantly slower for SLOW_INTERVALS
        measurements, or None. `own` and `others` are the members' total delays in seconds."""
        best = min(others, key=others.__getitem__)
        if not own + BASELINE_WRITE_S > TIMES_SLOWER * (others[best] + BASELINE_WRITE_S) or own == math.inf:
            self._slow_intervals = max(0, self._slow_intervals - 1)
            return None
        self._slow_intervals = min(self._slow_intervals + 1, SLOW_INTERVALS)
        return best if self._slow_intervals >= SLOW_INTERVALS else None

    def _candidates(self) -> list[int]:
        """Returns the voters that are caught up enough to take over immediately."""
        node = self._driver.node
        return [
            member_id
            for member_id, match in node.matches()
            if member_id in node.conf.voters and match + ENTRIES_BEHIND_MAX >= node.commit
        ]
