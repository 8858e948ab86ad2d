"""Schedules automatic compaction (--auto-compaction-mode, --auto-compaction-retention). `now` is in seconds.

revision   every five minutes; keeps the newest `retention` revisions
periodic   once per retention period, but at least every hour; keeps the revisions of the last `retention` seconds
"""

from __future__ import annotations

from collections import deque
from typing import Final

REVISION_INTERVAL_S: Final = 300.0
PERIODIC_INTERVAL_MAX_S: Final = 3600.0
SAMPLES_PER_INTERVAL: Final = 10


class AutoCompaction:
    """Decides when to compact, and to which revision."""

    def __init__(self, mode: str, retention: float, *, now: float) -> None:
        """`mode` is "off", "periodic" (`retention` is in seconds) or "revision" (`retention` is in revisions)."""
        self._mode = mode
        self._retention = retention
        self._interval_s = (
            REVISION_INTERVAL_S if mode == "revision" else min(retention, PERIODIC_INTERVAL_MAX_S)
        )
        self._due = now + self._interval_s
        self._samples: deque[tuple[float, int]] = deque()  # (time, revision at that time), oldest first

    def tick(self, now: float, revision: int) -> int | None:
        """Returns the revision to compact to now, or None."""
        if self._mode == "off":
            return None
        if self._mode == "periodic":
            self._sample(now, revision)
        if now < self._due:
            return None
        self._due = now + self._interval_s
        if self._mode == "revision":
            target = revision - int(self._retention)
        else:
            old_revisions = [
                sampled_revision
                for sampled_at, sampled_revision in self._samples
                if sampled_at <= now - self._retention
            ]
            target = old_revisions[-1] if old_revisions else 0
        return target if target > 0 else None

    def _sample(self, now: float, revision: int) -> None:
        """Takes SAMPLES_PER_INTERVAL samples per interval, and drops all but the newest of the samples that are older
        than the retention period."""
        samples = self._samples
        if not samples or now - samples[-1][0] >= self._interval_s / SAMPLES_PER_INTERVAL:
            samples.append((now, revision))
        while len(samples) > 1 and samples[1][0] <= now - self._retention:
            samples.popleft()
