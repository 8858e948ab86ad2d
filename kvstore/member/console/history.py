"""The last hour of a member's metrics, for the console's charts: one sample every 5 seconds, 27 KB in total."""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kvstore.member.state.machine import StateMachine
from kvstore.member.wal.writer import WalWriter
from kvstore.pb.overview_pb2 import Samples
from kvstore.shared.meters import REQUEST_SECONDS, Histogram
from kvstore.transport.wire.call_metrics import CallMetrics

INTERVAL_S: Final = 5.0
KEPT: Final = int(3600 / INTERVAL_S)  # the number of samples in an hour
TRIMMED_AT: Final = KEPT + 60  # above this many samples, the oldest are removed in one batch
NOT_MEASURED: Final = -1.0


class Counts(NamedTuple):
    """Totals since the member started."""

    revision: int
    reads: int
    calls: tuple[float, Sequence[int]]  # RPC latencies: their sum in seconds, and the count of each bucket
    syncs: tuple[float, Sequence[int]]  # the same for syncs of the write-ahead log


class History:
    """The samples as columns of equal length, oldest first."""

    def __init__(self) -> None:
        self._at = array("I")
        self._revision = array("d")
        self._figures = {
            name: array("f")
            for name in ("writes", "reads", "call_ms", "call_p99_ms", "sync_ms", "sync_p99_ms")
        }

    def add(self, at: int, revision: int, figures: Iterable[float]) -> None:
        """Appends a sample. `at` is the Unix time in seconds, and `figures` are the metric values, in the order of the
        columns in `_figures`."""
        columns: list[array[Any]] = [self._at, self._revision, *self._figures.values()]
        for column, value in zip(columns, (at, revision, *figures), strict=True):
            column.append(value)
            if len(column) > TRIMMED_AT:
                del column[: len(column) - KEPT]

    @property
    def last_at(self) -> int:
        """The Unix time of the last sample in seconds, or 0 if there is none."""
        return self._at[-1] if self._at else 0

    def since(self, at: int) -> Samples:
        """Returns the samples taken after the Unix time `at`, or all samples if `at` is 0."""
        first = bisect_right(self._at, at)
        figures = {name: column[first:] for name, column in self._figures.items()}
        return Samples(at=self._at[first:], revision=self._revision[first:], **figures)


@dataclass(eq=False, repr=False)
class Sampler:
    """Takes a sample every INTERVAL_S, and adds it to the history."""

    history: History
    machine: StateMachine
    calls: CallMetrics
    log_writer: WalWriter
    wall_s: Callable[[], float]
    _before: Counts | None = None
    _taken_at: float = 0.0
    _due: float = 0.0

    def tick(self, now: float) -> None:
        if now < self._due:
            return
        self._due = now + INTERVAL_S
        syncs, calls = self.log_writer.sync_seconds, self.calls.all()
        call_latencies = total(
            [histogram for counts in calls for histogram in counts.requests if histogram.sum]
        )
        counts = Counts(
            self.machine.revision, self.machine.meter.ranges, call_latencies, (syncs.sum, tuple(syncs.counts))
        )
        before, self._before = self._before, counts
        seconds, self._taken_at = now - self._taken_at, now
        if before is None:
            return
        # A snapshot from another member may have a lower revision than this member had already applied.
        writes = max(0, counts.revision - before.revision) / seconds
        reads = (counts.reads - before.reads) / seconds
        latencies_ms = (
            *latency(before.calls, counts.calls, REQUEST_SECONDS),
            *latency(before.syncs, counts.syncs, syncs.bounds),
        )
        self.history.add(int(self.wall_s()), counts.revision, (writes, reads, *latencies_ms))


def total(histograms: Sequence[Histogram]) -> tuple[float, Sequence[int]]:
    """Returns the combined sum and bucket counts of histograms that have the same bounds."""
    counts = [sum(column) for column in zip(*(histogram.counts for histogram in histograms), strict=True)]
    return sum(histogram.sum for histogram in histograms), counts


def latency(
    before: tuple[float, Sequence[int]], after: tuple[float, Sequence[int]], bounds: Sequence[float]
) -> tuple[float, float]:
    """Returns the mean and the 99th percentile, in milliseconds, of the observations between two states of a histogram.
    The percentile is interpolated within its bucket. Both are NOT_MEASURED if there were no observations."""
    sum_before, counts_before = before
    sum_after, counts_after = after
    earlier_counts = counts_before or [0] * len(counts_after)
    counts = [new - old for new, old in zip(counts_after, earlier_counts, strict=True)]
    count = sum(counts)
    if not count:
        return NOT_MEASURED, NOT_MEASURED
    mean = 1000 * (sum_after - sum_before) / count
    rank, count_below = 0.99 * count, 0
    for index, bucket_count in enumerate(counts):
        if count_below + bucket_count >= rank:
            lower = bounds[index - 1] if index else 0.0
            upper = bounds[index] if index < len(bounds) else lower
            p99 = 1000 * (lower + (upper - lower) * (rank - count_below) / bucket_count)
            return round(mean, 3), round(max(p99, mean), 3)
        count_below += bucket_count
    raise AssertionError("the buckets hold all that was counted")
