"""Metrics for all client connections: RPCs by method and client version, their outcomes, bytes, and slow requests.

connection.py and sender.py update the counters directly, because that code runs for every RPC. Latency is measured for
every sixteenth unary RPC, or for all of them with `exact`. The other RPCs are checked for slowness by comparing their
start time with `now`, so they never read the system clock. `now` is updated on every input and on every tick of the
member's periodic timer.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from kvstore import log
from kvstore.rpc import Status
from kvstore.shared.meters import REQUEST_SECONDS, Histogram, Usages
from kvstore.transport.wire.client_memory import ClientMemory

if TYPE_CHECKING:
    from kvstore.transport.wire.sender import Stream

CODES: Final = 17  # the number of gRPC status codes
TIMED: Final = float("-inf")
"""The value of Stream.opened_at for an RPC whose latency is measured. The value is lower than any clock reading, so the
RPC always looks slow and reaches record_latency(). Other RPCs thus need only one comparison."""
NEVER_S: Final = 1e100
"""The threshold that turns off the logging of slow RPCs. It is finite, so that TIMED is still below now - NEVER_S."""
SAMPLED: Final = 15  # the bit mask that selects one RPC in sixteen
COARSE_CLOCK_S: Final = 0.1
"""The time in seconds by which CallMetrics.now may lag: one tick. With a lower threshold for slow calls, every call is
timed."""
HANDLING_SECONDS: Final[Sequence[float]] = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
VERSIONS_MAX: Final = 32
UNKNOWN_VERSION: Final = "unknown"
SLOW_LINES_PER_S: Final = 10


class CallCounts:
    """The counters for the RPCs of one method from clients of one API version."""

    __slots__ = ("codes", "handling", "ok", "path", "received", "requests", "sent", "started", "version")

    def __init__(self, path: str, version: str) -> None:
        self.path = path
        self.version = version
        self.started = 0
        self.ok = 0  # unary calls that succeeded; all other outcomes are in codes
        self.codes = [0] * CODES
        self.received = 0  # messages received on streaming RPCs
        self.sent = 0
        self.handling = Histogram(HANDLING_SECONDS)
        self.requests = Histogram(REQUEST_SECONDS), Histogram(REQUEST_SECONDS)  # failed, succeeded


class CallMetrics:
    """Holds the RPC counters and byte totals that all connections share, samples latency, and logs slow requests."""

    def __init__(
        self,
        *,
        clock: Callable[[], float] | None = None,
        exact: bool = False,
        slow_after_s: float = NEVER_S,
        usages: Usages | None = None,
        memory: ClientMemory | None = None,
    ) -> None:
        """`clock` returns monotonic seconds, and must be the clock that the connections use. Without it, latency is not
        measured. Unary RPCs that take longer than `slow_after_s` are logged."""
        self.clock = clock
        self.exact = exact
        self.slow_after_s = slow_after_s
        self.now = 0.0
        """Event-loop time of the last input or tick."""
        times_all = exact or slow_after_s < COARSE_CLOCK_S
        self.time_mask = -1 if clock is None else 0 if times_all else SAMPLED
        """A call is timed if `started & time_mask` is 0."""

        self.partial_bytes = 0  # of partially received requests, across all connections
        self.queued_bytes = 0  # of responses waiting for flow control or a socket, across all connections
        self.memory = memory or ClientMemory()
        self.usages = usages or Usages()
        self.received_bytes = 0
        self.sent_bytes = 0
        self._counts: dict[tuple[str, str], CallCounts] = {}
        self._versions: set[str] = set()
        self._slow_count_since = 0.0
        self._slow_count = 0

    def counts(self, path: str, version: str) -> CallCounts:
        """Returns the counters for a method and the version that the client reports. Versions beyond the first
        VERSIONS_MAX count as UNKNOWN_VERSION."""
        version = version or UNKNOWN_VERSION
        if version not in self._versions:
            if len(self._versions) >= VERSIONS_MAX:
                version = UNKNOWN_VERSION
            self._versions.add(version)
        entry = self._counts.get((path, version))
        if entry is None:
            entry = self._counts[path, version] = CallCounts(path, version)
        return entry

    def all(self) -> list[CallCounts]:
        return list(self._counts.values())

    def start_timing(self, stream: Stream) -> None:
        """Starts measuring the latency of this RPC."""
        if self.clock is not None:
            stream.opened_at, stream.timed_from = TIMED, self.clock()

    def ended(self, stream: Stream, status: int) -> None:
        """Counts the end of an RPC. This is not called for successful unary RPCs, which the sender counts."""
        stream.head.counts.codes[status if 0 <= status < CODES else Status.UNKNOWN] += 1
        if stream.handler is None and stream.opened_at < self.now - self.slow_after_s:
            self.record_latency(stream, status, stream.pending_bytes)

    def record_latency(self, stream: Stream, status: int, response_bytes: int) -> None:
        """Records the latency of a finished unary RPC that either was selected for timing or was slow."""
        if stream.opened_at != TIMED:
            self._log_slow(stream, self.now - stream.opened_at, status, response_bytes)
            return
        assert self.clock is not None, "nothing is timed without a clock"
        seconds, counts = self.clock() - stream.timed_from, stream.head.counts
        counts.requests[not status].observe(seconds, self.time_mask + 1)
        if self.exact:
            counts.handling.observe(seconds)
        if seconds > self.slow_after_s:
            self._log_slow(stream, seconds, status, response_bytes)

    def _log_slow(self, stream: Stream, seconds: float, status: int, response_bytes: int) -> None:
        """Logs a slow RPC, up to SLOW_LINES_PER_S lines per second, because slow RPCs tend to come in large numbers."""
        if self.now - self._slow_count_since >= 1:
            if self._slow_count > SLOW_LINES_PER_S:
                log.warn("more requests took too long", count=self._slow_count - SLOW_LINES_PER_S)
            self._slow_count_since, self._slow_count = self.now, 0
        self._slow_count += 1
        if self._slow_count > SLOW_LINES_PER_S:
            return
        fields = {
            "time spent": f"{seconds * 1000:.{3 if seconds < 0.01 else 0}f}ms",
            "expected duration": f"{self.slow_after_s * 1000:g}ms",
            "remote": stream.connection.remote,
            "response type": stream.head.counts.path,
            "status": status,
            "request size": stream.unacknowledged_bytes,
            "response size": response_bytes,
        }
        log.warn("request stats", **fields)
