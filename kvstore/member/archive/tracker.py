"""What a member knows about the archive: when it applied entries, and which of them can be restored.

This module performs no I/O. Arguments named `now` are monotonic seconds, and `wall_ms` is Unix time in milliseconds.
"""

from collections import deque
from typing import Final, NamedTuple

from kvstore.member.archive.checkpoints import Checkpoint

CLOCK_TOLERANCE_MS: Final = 1000
"""A clock that changes by more than this has jumped. Smaller differences are skew and network delay."""
NOT_RESTORABLE: Final = -1
WAITING_MAX: Final = 1000
"""The maximum number of apply times kept during an outage, to limit memory. The metric needs only the oldest time."""
_BEHIND_MIN_S: Final = 0.001
"""The lowest lag that is reported while the archive is behind, because 0 means that it has caught up."""


class Observation(NamedTuple):
    """The leader's report to the archiver that it has applied the log up to the entry with this index and term."""

    last: int
    term: int
    revision: int  # 0: unknown, because the entry was applied before the archiver started
    key_count: int
    stored: int  # the last index that has been flushed to the database file
    after_ms: int  # the entries since the previous observation were applied after this time; 0: unknown
    time_ms: int  # those entries were applied no later than this time
    clock_jumped: bool = False  # whether the clock jumped between after_ms and time_ms
    confirmed: tuple[float, int] | None = None
    """The (monotonic, wall) start time of a linearizable read that has since completed. The read proves that no entry
    after `last` had been committed by that time. Without this proof, the leader might have been deposed unknowingly."""
    checkpoints: tuple[Checkpoint, ...] = ()  # the states at `stored` and at `last`, if they are known


class _AppliedIndex(NamedTuple):
    """A log index that cannot be restored yet, and the monotonic time at which it was seen to be applied."""

    log_index: int
    time: float


class Tracker:
    """Follows the leader's clock and the restorable position, on leaders and followers alike."""

    def __init__(self) -> None:
        self.restorable = NOT_RESTORABLE
        """The last archived log index, or NOT_RESTORABLE if the state at that index cannot be restored."""
        self._unrestorable: deque[_AppliedIndex] = deque()
        self._clock_offset_ms: float | None = None

    def applied(self, index: int, now: float) -> None:
        """Records the member's applied index. The member calls this on every tick."""
        unrestorable = self._unrestorable
        if index > (unrestorable[-1].log_index if unrestorable else self.restorable):
            unrestorable.append(_AppliedIndex(index, now))
            if len(unrestorable) > WAITING_MAX:
                # Combine the two oldest items, and keep the older time.
                unrestorable[0] = _AppliedIndex(unrestorable[1].log_index, unrestorable[0].time)
                del unrestorable[1]

    def set_restorable(self, index: int) -> None:
        self.restorable = index
        while self._unrestorable and self._unrestorable[0].log_index <= index:
            self._unrestorable.popleft()

    def behind_s(self, applied_index: int, now: float) -> float:
        """Returns the number of seconds since this member applied the oldest change that cannot be restored yet. The
        result is 0 only if the current state can be restored."""
        if applied_index <= self.restorable:
            return 0.0
        return max(_BEHIND_MIN_S, now - self._unrestorable[0].time if self._unrestorable else 0.0)

    def detect_clock_jump(self, wall_ms: int, now: float) -> bool:
        """Records a reading of the leader's clock, and returns whether it has jumped since the previous reading.

        Followers pass the readings that the leader sends them, so a follower that becomes leader sees a jump if its own
        clock differs."""
        previous, self._clock_offset_ms = self._clock_offset_ms, wall_ms - now * 1000
        return previous is not None and abs(self._clock_offset_ms - previous) > CLOCK_TOLERANCE_MS
