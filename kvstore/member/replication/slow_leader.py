"""Transfers leadership if the leader's machine is clearly slower than another member's. Pure.

It compares the delays that all members measure (member_delays.py), up to ten times a second. A member that has handed
over tells the others for a while that it is as slow as it was then: if it is quicker now, that may be only because
following is less work. So members that are all too slow to lead do not pass leadership around.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from kvstore import log
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.member_delays import USUAL_S, MemberDelays

TIMES_SLOWER: Final = 3.0
SLOW_INTERVALS: Final = 4
PAUSE_S: Final = 10.0  # between two transfers
REMEMBERED_S: Final = 3600.0
ENTRIES_BEHIND_MAX: Final = 1_000


class SlowLeader:
    def __init__(self, driver: Driver, delays: MemberDelays, *, enabled: bool) -> None:
        """enabled: --slow-leader-transfer. Otherwise the delays are only measured."""
        self._driver = driver
        self._delays = delays
        self._enabled = enabled
        self._leads_since = math.inf  # or has tried to hand over
        self._slow_intervals = 0
        self._forget_at = 0.0
        self.transfers = 0

    def tick(self, now: float, late_s: float) -> None:
        """To be called with each heartbeat. late_s: how much later than planned."""
        delays = self._delays
        if not delays.tick(now, late_s):
            return
        if now >= self._forget_at:
            delays.told_at_least = 0.0
        # Each figure counts once: a member that has stopped answering may have become as slow as this one.
        others, delays.others = delays.others, {}
        if not self._driver.is_leader or not self._enabled:
            self._leads_since, self._slow_intervals = math.inf, 0
            return
        self._leads_since = min(self._leads_since, now)
        own = delays.own
        candidates = {node: others[node] for node in self._candidates() if node in others}
        to = self.successor(own.total, candidates) if candidates else None
        if to is None or now - self._leads_since < PAUSE_S:
            return
        self._leads_since, self._slow_intervals = now, 0
        self._forget_at, delays.told_at_least = now + REMEMBERED_S, own.total
        self.transfers += 1
        log.warn(
            f"this machine is the slowest, so another member leads: disk {1e3 * own.disk:.1f} ms,"
            f" processor {1e3 * own.processor:.1f} ms, network {1e3 * own.network:.1f} ms",
            transferee=f"{to:x}",
            its_sum_ms=round(1e3 * others[to], 1),
        )
        self._driver.transfer_leadership(to)

    def successor(self, own: float, others: Mapping[int, float]) -> int | None:
        """The member that should lead instead, if this one has been clearly slower for some intervals. own, others: the
        sum of each member's delays, in seconds."""
        best = min(others, key=others.__getitem__)
        if not own + USUAL_S > TIMES_SLOWER * (others[best] + USUAL_S) or own == math.inf:
            self._slow_intervals = max(0, self._slow_intervals - 1)
            return None
        self._slow_intervals = min(self._slow_intervals + 1, SLOW_INTERVALS)
        return best if self._slow_intervals >= SLOW_INTERVALS else None

    def _candidates(self) -> list[int]:
        """Voters that can take over at once."""
        node = self._driver.node
        return [
            each
            for each, match in node.matches()
            if each in node.conf.voters and match + ENTRIES_BEHIND_MAX >= node.commit
        ]
