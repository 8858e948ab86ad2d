"""Counters and histograms, implemented as plain attributes without locks. kvstore/member/metrics names and exports
them.

Each meter is written by one thread. Other threads may read it, and may see a slightly stale value.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final


def doubling(first: float, count: int) -> tuple[float, ...]:
    """Returns `count` bucket bounds, each twice the previous one. They are rounded because they appear in labels."""
    return tuple(round(first * 2**step, 10) for step in range(count))


class Histogram:
    """Counts values by bucket and keeps their sum. An extra bucket counts the values above the last bound."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float, count: int = 1) -> None:
        """Records a value. If values are sampled, `count` is the number of values that this sample represents."""
        self.counts[bisect_left(self.bounds, value)] += count
        self.sum += value * count

    @property
    def count(self) -> int:
        return sum(self.counts)


DISK_SECONDS: Final = doubling(0.001, 14)  # etcd's buckets, 1 ms to 8.2 s
REQUEST_SECONDS: Final = doubling(0.0001, 20)  # etcd's buckets, 0.1 ms to 52 s
ROUND_TRIP_SECONDS: Final = doubling(0.0001, 16)
ROUTED_SECONDS: Final = doubling(0.0005, 16)  # 0.5 ms to 16 s
SEND_SECONDS: Final = doubling(0.001, 13)
USAGES_MAX: Final = 1_000
SNAPSHOT_SECONDS: Final = doubling(0.1, 10)  # etcd's buckets, 0.1 to 51 s


class SnapshotMeter:
    """Snapshots in one direction between two members."""

    __slots__ = ("failures", "in_flight", "seconds", "successes")

    def __init__(self) -> None:
        self.in_flight = 0
        self.successes = 0
        self.failures = 0
        self.seconds = Histogram(SNAPSHOT_SECONDS)  # durations of successful transfers

    def ended(self, arrived: bool, seconds: float) -> None:
        """Records the end of a transfer. `arrived` is whether the transfer succeeded."""
        self.in_flight -= 1
        if arrived:
            self.successes += 1
            self.seconds.observe(seconds)
        else:
            self.failures += 1


class PeerMeter:
    """Traffic with one other member."""

    __slots__ = (
        "disconnects",
        "received_bytes",
        "received_failures",
        "round_trip",
        "sent_bytes",
        "sent_failures",
        "snapshots_received",
        "snapshots_sent",
    )

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.received_bytes = 0
        self.sent_failures = 0
        self.received_failures = 0
        self.disconnects = 0  # how often all connections to the member were lost
        self.round_trip = Histogram(ROUND_TRIP_SECONDS)
        self.snapshots_sent = SnapshotMeter()
        self.snapshots_received = SnapshotMeter()


class Usage:
    """The resources that one user at one client address has used. `seconds` is time spent on the event loop."""

    __slots__ = ("_usages", "address", "calls", "received_bytes", "seconds", "seen_s", "sent_bytes", "user")

    def __init__(self, usages: Usages, address: str, user: str) -> None:
        self._usages = usages
        self.address = address
        self.user = user
        self.calls = 0
        self.seconds = 0.0
        self.seen_s = 0.0
        """The value of `seconds` when this entry was last spared from eviction, or -1 after its eviction."""
        self.received_bytes = 0
        self.sent_bytes = 0

    def of_user(self, user: str) -> Usage:
        """Returns the usage of `user` at the same address. It replaces an evicted entry with a new one."""
        return self if user == self.user and self.seen_s >= 0 else self._usages.of(self.address, user)


class Usages:
    """A member's usage by client address and user. It keeps USAGES_MAX entries, and evicts idle ones first."""

    def __init__(self) -> None:
        self.known: dict[tuple[str, str], Usage] = {}

    def of(self, address: str, user: str = "") -> Usage:
        """Returns the entry for this address and user, and creates it if necessary."""
        usage = self.known.get((address, user))
        if usage is None:
            # This is second-chance eviction. Ranking by total time would favor former clients over busy newcomers.
            while len(self.known) >= USAGES_MAX:
                oldest = self.known.pop(next(iter(self.known)))
                if oldest.seconds > oldest.seen_s:
                    oldest.seen_s = oldest.seconds
                    self.known[oldest.address, oldest.user] = oldest
                else:
                    oldest.seen_s = -1.0
            usage = self.known[address, user] = Usage(self, address, user)
        return usage


NOBODY: Final = Usages().of("")
"""A placeholder for usage that is not attributed to any client."""


class HealthMeter:
    """Counts the results of /health, and of the individual checks of probes such as /livez and /readyz."""

    def __init__(self) -> None:
        self.successes = 0
        self.failures = 0
        self.checks: dict[tuple[str, str], list[int]] = {}
        """(probe, check) -> [last result, times passed, times failed]"""

    def record_health(self, healthy: bool) -> None:
        if healthy:
            self.successes += 1
        else:
            self.failures += 1

    def record_check(self, probe: str, check: str, passed: bool) -> None:
        counters = self.checks.setdefault((probe, check), [0, 0, 0])
        counters[0] = int(passed)
        counters[1 if passed else 2] += 1


class WatchMeter:
    """Times to deliver responses to watchers, in seconds."""

    def __init__(self) -> None:
        self.events = Histogram(SEND_SECONDS)
        self.per_event = Histogram(SEND_SECONDS)
        self.control = Histogram(SEND_SECONDS)
        self.progress = Histogram(SEND_SECONDS)
