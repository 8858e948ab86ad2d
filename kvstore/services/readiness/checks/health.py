"""Decides from the results of checks whether an instance is ready, and when to check it next. Pure: `now` is passed in.

    STARTING --rise successes--> READY --fall failures--> FAILED --rise successes--> READY

`rise` and `fall` are numbers of consecutive check results (CheckPolicy).

While an instance is starting, the pause between checks grows from 5 ms to 100 ms, so that the instance gets requests
soon after it is ready. Afterwards the pause is interval_s, varied by the jitter, so that announcers that were started
together do not check at the same moments.

A refused connection costs the application nothing, so the pause grows more slowly while nothing listens: it is 10 ms
for the first 5 s, and reaches 100 ms after 50 s. The starting instances of one announcer share that rate.

Flap damping: a flip is a change from READY to FAILED. After more than max_flips flips within flip_window_s, the
instance stays FAILED for hold_s and is not checked. Each further flip doubles that time, until the instance has been
continuously ready for flip_window_s.
"""

import math
from collections import deque
from dataclasses import dataclass
from random import Random

from kvstore.catalog.instance import State

# Pauses while an instance is starting: the first, the longest, and the factor from one to the next.
FIRST_PAUSE_S, LONGEST_PAUSE_S, GROWTH = 0.005, 0.1, 1.25
# The pause after a refused connection: in seconds, or as a fraction of the time since the start if that is longer.
REFUSED_PAUSE_S, REFUSED_FRACTION = 0.01, 0.002


@dataclass(frozen=True, slots=True)
class CheckPolicy:
    """The thresholds, check interval and flap damping settings of a health check."""

    rise: int = 1  # successes in a row until READY, as in HAProxy
    fall: int = 2  # failures in a row until FAILED, as in HAProxy
    interval_s: float = 0.2  # between checks, once the instance has been ready
    jitter: float = 0.0  # fraction by which interval_s varies, at least 0 and less than 1
    max_flips: int = 0  # the number of flips allowed within flip_window_s; 0 disables flap damping
    flip_window_s: float = 60.0
    hold_s: float = 5.0
    max_hold_s: float = 300.0
    retry_s: float = math.inf  # limits interval_s after a failed check, until the instance is ready again

    def __post_init__(self) -> None:
        if self.rise < 1 or self.fall < 1:
            raise ValueError("rise and fall must be at least 1")
        if self.interval_s <= 0:
            raise ValueError("intervals must be greater than 0")
        if not 0 <= self.jitter < 1:
            raise ValueError("jitter must be at least 0 and less than 1")
        if self.max_flips < 0 or self.flip_window_s <= 0 or not 0 < self.hold_s <= self.max_hold_s:
            raise ValueError(
                "flips must be at least 0, flip window and hold must be greater than 0, "
                f"and hold must be at most {self.max_hold_s:g} s"
            )

    def detection_s(self, timeout_s: float) -> float:
        """Returns the most seconds from the start of a hang until `fall` checks of a ready instance have timed out."""
        pauses_s = self.interval_s + (self.fall - 1) * min(self.interval_s, self.retry_s)
        # Besides the jitter itself, CheckLoop rounds the time of a check by up to half the jitter.
        return pauses_s * (1 + 1.5 * self.jitter) + self.fall * timeout_s


class Health:
    """The health of one instance: STARTING, READY or FAILED."""

    def __init__(
        self, policy: CheckPolicy, now: float, random: Random | None = None, state: State = State.STARTING
    ) -> None:
        """`random` is the source of jitter. If it is None, no jitter is applied."""
        self._policy = policy
        self._random = random
        self.state = state
        # How long the instance last took to become ready, counted from its start or its failure.
        self.took_s = 0.0
        # How long flap damping holds the instance in FAILED; 0 if it is not flapping.
        self.flap_damping_s = 0.0
        self.next_probe_at = now  # on the clock of `now`
        self._state_since = now
        self._successes = 0  # consecutive successes
        self._failures = 0  # consecutive failures
        self._start_pause_s = FIRST_PAUSE_S
        self._flips: deque[float] = deque()
        # The hold time of the last flip. It is reset once the instance has been ready for flip_window_s.
        self._hold_s = 0.0

    def record(self, ok: bool, now: float) -> bool:
        """Applies the result of a check. Returns whether the instance has become ready, or has failed."""
        self._successes = self._successes + 1 if ok else 0
        self._failures = 0 if ok else self._failures + 1
        previous_state, self.flap_damping_s = self.state, 0.0
        if previous_state is State.READY:
            if self._failures >= self._policy.fall:
                self.flap_damping_s = self._record_flip(now)
                self.state, self._state_since, self._successes = State.FAILED, now, 0
        elif self._successes >= self._policy.rise:
            self.state, self.took_s, self._state_since = State.READY, now - self._state_since, now
        self.next_probe_at = now + (self.flap_damping_s or self._pause_s(ok))
        return self.state is not previous_state

    def hasten(self, now: float, sharing_count: int) -> None:
        """Advances the next check of a starting instance that has refused a connection. `sharing_count` is the number
        of such instances."""
        pause_s = max(REFUSED_PAUSE_S * sharing_count, REFUSED_FRACTION * (now - self._state_since))
        self.next_probe_at = min(self.next_probe_at, now + pause_s)

    def forget_flips(self, now: float) -> None:
        """Ends flap damping and resets its count, because no other instance can take the requests."""
        if self.flap_damping_s:
            self.next_probe_at = now
        self._flips.clear()
        self.flap_damping_s = self._hold_s = 0.0

    def _record_flip(self, now: float) -> float:
        """Records a flip. Returns the seconds to hold the instance in FAILED, or 0 if it is not flapping."""
        policy = self._policy
        if policy.max_flips == 0:
            return 0.0
        if now - self._state_since >= policy.flip_window_s:  # the instance was continuously ready
            self._flips.clear()
            self._hold_s = 0.0
        while self._flips and now - self._flips[0] >= policy.flip_window_s:
            self._flips.popleft()
        self._flips.append(now)
        if not self._hold_s and len(self._flips) <= policy.max_flips:
            return 0.0
        self._hold_s = min(self._hold_s * 2, policy.max_hold_s) if self._hold_s else policy.hold_s
        return self._hold_s

    def _pause_s(self, ok: bool) -> float:
        policy = self._policy
        if self.state is not State.STARTING:
            spread = policy.jitter * self._random.uniform(-1, 1) if self._random is not None else 0.0
            is_steady = ok and self.state is State.READY
            return (policy.interval_s if is_steady else min(policy.interval_s, policy.retry_s)) * (1 + spread)
        if ok:
            return FIRST_PAUSE_S  # reach `rise` successes quickly
        pause_s = self._start_pause_s
        self._start_pause_s = min(pause_s * GROWTH, LONGEST_PAUSE_S)
        return pause_s


class LenientHealth(Health):
    """The health of an instance that nothing can replace. Its flips do not suspend checks; see is_flapping()."""

    def record(self, ok: bool, now: float) -> bool:
        is_outage = self.state is State.FAILED and now - self._state_since >= self._policy.flip_window_s
        if is_outage and not self.is_flapping(now):
            self.forget_flips(now)
        return super().record(ok, now)

    def is_flapping(self, now: float) -> bool:
        """Returns whether the instance has had too many flips, and has now been neither READY for flip_window_s nor
        FAILED for hold_s."""
        limit_s = self._policy.flip_window_s if self.state is State.READY else self._policy.hold_s
        return self._hold_s > 0 and now - self._state_since < limit_s
