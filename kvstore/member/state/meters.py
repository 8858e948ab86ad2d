"""Metrics of the state machine. They are kept when a snapshot replaces the state."""

from collections import defaultdict
from time import perf_counter, time
from typing import Final

from kvstore import log
from kvstore.shared.meters import DISK_SECONDS, REQUEST_SECONDS, Histogram, doubling

LEASE_TTL_SECONDS: Final = doubling(1, 24)
LONG_SECONDS: Final = doubling(0.01, 17)
HASH_SECONDS: Final = doubling(0.01, 15)
COMPACTION_PAUSE_MS: Final = doubling(1, 13)
COMPACTION_TOTAL_MS: Final = doubling(100, 14)
SINGLE_READS_PER_SAMPLE: Final = 16


class StateMeter:
    """Collects the counters and latency histograms of the state machine."""

    clock = staticmethod(perf_counter)

    def __init__(self) -> None:
        self.puts = 0
        self.put_bytes = 0
        self.deletes = 0
        self.ranges = 0
        self.txns = 0
        self.response_bytes = 0  # total memory used by range responses (api/long_calls.py)
        self.leases_granted = 0
        self.leases_revoked = 0
        self.lease_ttl_s = Histogram(LEASE_TTL_SECONDS)
        self.slow_apply_s = float("inf")  # --experimental-warning-apply-duration
        self.slow_applies = 0
        self.apply_seconds = defaultdict[tuple[int, bool], Histogram](lambda: Histogram(REQUEST_SECONDS))
        """Apply latency by command kind and by whether the command succeeded."""
        self.range_seconds = Histogram(REQUEST_SECONDS), Histogram(REQUEST_SECONDS)  # failed, succeeded
        self.commit_seconds = Histogram(DISK_SECONDS)
        self.snapshot_seconds = Histogram(LONG_SECONDS)
        self.hash_seconds = Histogram(HASH_SECONDS)  # HashKV
        self.database_hash_seconds = Histogram(HASH_SECONDS)
        self.install_seconds = Histogram(doubling(0.1, 10))
        self.defragment_seconds = Histogram(doubling(0.1, 13))
        self.command_s = 0.0  # mean time to apply one command of the last entry
        self.compacted_keys = 0
        self.compaction_last_s = 0.0  # Unix time at which the last compaction finished
        self.compaction_slice_ms = Histogram(COMPACTION_PAUSE_MS)
        self.compaction_total_ms = Histogram(COMPACTION_TOTAL_MS)
        self._compaction_began = 0.0

    def warn(self, seconds: float, prefix: str, request: str) -> None:
        log.warn(
            "apply request took too long",
            took=f"{seconds * 1000:.3f}ms",
            expected_duration=f"{self.slow_apply_s * 1000:g}ms",
            prefix=prefix,
            request=request,
        )

    def should_time_read(self, single: bool) -> bool:
        """Counts a read, and returns whether to time it. Every scan is timed, and one in sixteen single-key reads."""
        self.ranges += 1
        return not (single and self.ranges % SINGLE_READS_PER_SAMPLE)

    def read(self, seconds: float, ok: bool, key: bytes, range_end: bytes) -> None:
        """Records a read for which should_time_read() returned True. A single-key read also stands for the reads that
        were not timed."""
        self.range_seconds[ok].observe(seconds, 1 if range_end else SINGLE_READS_PER_SAMPLE)
        if seconds > self.slow_apply_s:
            self.warn(seconds, "read-only range ", f"key:{key!r} range_end:{range_end!r}")

    def compacting(self, seconds: float, keys: int, done: bool) -> None:
        """Records the duration of one slice of a compaction. `done` is True for the last slice."""
        self.compacted_keys += keys
        self.compaction_slice_ms.observe(seconds * 1000)
        now = self.clock()
        if not self._compaction_began:
            self._compaction_began = now - seconds
        if done:
            self.compaction_total_ms.observe((now - self._compaction_began) * 1000)
            self.compaction_last_s = time()
            self._compaction_began = 0.0
