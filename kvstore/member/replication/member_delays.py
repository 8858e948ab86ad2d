"""Measures the disk, CPU and network delays that a write incurs on this host, and reports them to other members. Pure.

All members write and apply the same entries, so their measurements are comparable regardless of which one is the
leader. The leader's extra work for clients is factored out: the duration of a sync excludes the wait for the GIL, CPU
wait is taken relative to CPU time, and event loop lag and pings exclude the time during which the local thread was
busy.
"""

import math
import struct
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.shared.meters import Histogram

INTERVAL_S: Final = 0.09
"""Seconds between measurements while there are writes, so that every 100 ms heartbeat takes a measurement. Voters ping
each other at every measurement; all other pings are sent every IDLE_INTERVAL_S."""
IDLE_INTERVAL_S: Final = 0.49
TIMEOUT_S: Final = 5.0
PING_SAMPLES: Final = 3  # the shortest of this many recent pings is used
TOLERATED_LAG_S: Final = 0.01  # event loop lag that is tolerated
LAG_SAMPLES: Final = 30  # the median lag of this many ticks is used
PROBE_ADDITIONS: Final = 5_000
"""A probe measures the CPU's speed by timing this many additions, which take about 50 µs on a healthy host."""
PROBES_PER_STEP: Final = 20
"""An ordinary step of a long-running job takes as long as this many probes."""
BASELINE_WRITE_S: Final = 0.002  # the baseline latency of a write
_SECONDS: Final = struct.Struct(">f")
_NO_ROUND_TRIPS: Final = (math.inf,)  # the samples of a member that has not responded


@dataclass(frozen=True, slots=True)
class Delay:
    """The delays of a write, in seconds. `disk` is the duration of a log sync, `processor` is the wait for a CPU, and
    `network` is the round-trip time to the nearest members that form a quorum with this member."""

    disk: float
    processor: float
    network: float

    @property
    def total(self) -> float:
        return self.disk + self.processor + self.network


class MemberDelays:
    """Samples this member's delays, and collects those of the other members from their ping responses."""

    def __init__(
        self,
        driver: Driver,
        peers: PeerTransport,
        sync_seconds: Histogram,
        clock: Callable[[], float],
        scheduled_s: Callable[[], tuple[float, float]],
    ) -> None:
        """`clock` returns monotonic seconds with more precision than the event loop's clock. `scheduled_s` returns two
        totals in seconds: how long the event loop's thread has run, and how long it has waited for a CPU.
        `sync_seconds` must exclude waits for the GIL."""
        self._driver = driver
        self._peers = peers
        self._sync_seconds = sync_seconds
        self._clock = clock
        self._scheduled_s = scheduled_s
        self._round_trips: dict[int, deque[float]] = {}
        self._awaiting_pong: set[int] = set()  # members that have not answered the last ping yet
        # The values of `sync_seconds` at the last measurement.
        self._sync_count = 0
        self._sync_total_s = 0.0
        self._last_scheduled_s = scheduled_s()
        self._persisted_to = 0  # the log's durable position at the last tick
        self._stalled_since = math.inf
        """The time since which pending writes have made no progress, or infinity if no write is pending."""
        self._recent_lags: deque[float] = deque([0.0] * LAG_SAMPLES, LAG_SAMPLES)
        self._measured_at = self._all_pinged_at = -math.inf
        self._last_sync_s = 0.0
        self.own = Delay(math.inf, 0.0, 0.0)
        self.others: dict[int, float] = {}
        """Each member's total delay, from its last response. SlowLeader removes the values as it compares them."""
        self.reported_min_s = 0.0
        """The minimum delay that is reported to other members, even if less is measured."""

    def tick(self, now: float, late_s: float) -> bool:
        """Takes a measurement if one is due, and returns whether it did. Call it on every heartbeat, with `late_s` as
        the delay of that heartbeat."""
        driver = self._driver
        self._recent_lags.append(
            self._lag_of_host_s(late_s - TOLERATED_LAG_S) if late_s > TOLERATED_LAG_S else 0.0
        )
        if driver.persisted_to == driver.submitted_to:
            self._stalled_since = math.inf
        elif driver.persisted_to != self._persisted_to or self._stalled_since == math.inf:
            self._stalled_since = now  # the write may have been submitted just before this tick
        else:
            # Exclude the loop's lag, during which the write may have finished unnoticed.
            self._stalled_since += late_s
        self._persisted_to = driver.persisted_to
        is_writing = self._sync_seconds.count > self._sync_count or self._stalled_since < now
        if now - self._measured_at < (INTERVAL_S if is_writing else IDLE_INTERVAL_S):
            return False
        self._measured_at = now
        self.own = Delay(self._disk_s(now), self._processor_s(), self._quorum_round_trip_s())
        voters = driver.node.conf.voters
        ping_targets: Iterable[int] = voters if driver.member_id in voters else ()
        if now - self._all_pinged_at >= IDLE_INTERVAL_S:
            self._all_pinged_at, ping_targets = now, self._peers.peer_ids
        for node_id in self._peers.peer_ids:
            if node_id in ping_targets and node_id not in self._awaiting_pong:
                self._ping(node_id)
        return True

    def response(self) -> bytes:
        """Returns the response to a ping. An idle disk reports the duration of its last sync rather than zero."""
        own = replace(self.own, disk=max(self.own.disk, self._last_sync_s))
        return _SECONDS.pack(max(own.total, self.reported_min_s))

    def _disk_s(self, now: float) -> float:
        """Returns the mean duration of the syncs since the last measurement, or the duration of the current stall if
        that is longer."""
        count, seconds, meter = self._sync_count, self._sync_total_s, self._sync_seconds
        self._sync_count, self._sync_total_s = meter.count, meter.sum
        sync_s = 0.0
        if meter.count > count:
            sync_s = self._last_sync_s = (meter.sum - seconds) / (meter.count - count)
        return max(sync_s, now - self._stalled_since)

    def _lag_of_host_s(self, lag_s: float) -> float:
        """Returns the part of the event loop's lag that the host has caused. While the thread is busy, lag means either
        that a request has unusually long steps or that the CPU is slow. Only a slow CPU is the host's fault, so such
        lag counts only up to the time that an ordinary step takes on this CPU."""
        busy_s = sum(self._scheduled_s()) - sum(self._last_scheduled_s)
        began = self._clock()
        sum(range(PROBE_ADDITIONS))
        step_s = PROBES_PER_STEP * (self._clock() - began)
        return max(lag_s - busy_s, min(lag_s, step_s))

    def _processor_s(self) -> float:
        """Estimates a write's CPU delay, assuming that a write has the same ratio of waiting time to running time as
        the thread. Event loop lag also reveals delays that the kernel does not count, such as swapping. The median lag
        is used, so that lag counts only if it persists."""
        ran_before_s, waited_before_s = self._last_scheduled_s
        self._last_scheduled_s = self._scheduled_s()
        ran_total_s, waited_total_s = self._last_scheduled_s
        ran_s, waited_s = ran_total_s - ran_before_s, waited_total_s - waited_before_s
        return max(
            BASELINE_WRITE_S * waited_s / max(ran_s, BASELINE_WRITE_S),
            sorted(self._recent_lags)[LAG_SAMPLES // 2],
        )

    def _quorum_round_trip_s(self) -> float:
        own_id, voters = self._driver.member_id, self._driver.node.conf.voters
        times = sorted(
            0.0 if node == own_id else min(self._round_trips.get(node, _NO_ROUND_TRIPS)) for node in voters
        )
        return times[len(times) // 2] if times else math.inf

    def _ping(self, node_id: int) -> None:
        sent_at, busy_s = self._clock(), sum(self._scheduled_s())
        self._awaiting_pong.add(node_id)

        def responded(payload: bytes | None, problem: Exception | None) -> None:
            self._awaiting_pong.discard(node_id)
            if problem is not None:
                self._round_trips.pop(node_id, None)
                self.others.pop(node_id, None)
                return
            round_trip_s = self._clock() - sent_at
            local_busy_s = sum(self._scheduled_s()) - busy_s
            self._peers.meter(node_id).round_trip.observe(round_trip_s)
            self._round_trips.setdefault(node_id, deque(maxlen=PING_SAMPLES)).append(
                max(0.0, round_trip_s - local_busy_s)
            )
            if payload and len(payload) == _SECONDS.size:
                (self.others[node_id],) = _SECONDS.unpack(payload)

        self._peers.request(node_id, PeerMessage.PING, b"", TIMEOUT_S, responded)
