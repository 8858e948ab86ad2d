"""Exponential backoff between attempts."""

import random
from collections.abc import Callable

_JITTER_MIN = 0.7


def delay_s(first_s: float, max_s: float, failures: int) -> float:
    """Returns the delay in seconds, without jitter. `failures` is the number of earlier failures."""
    return float(min(first_s * 2 ** min(failures, 60), max_s))


class Backoff:
    """Delays that double from `first_s` to `max_s`. Each is randomly shortened by up to 30%, so that clients that
    failed together do not retry together."""

    def __init__(
        self, first_s: float, max_s: float, uniform: Callable[[float, float], float] = random.uniform
    ) -> None:
        self.max_s = max_s
        self.failures = 0
        self._first_s = first_s
        self._uniform = uniform

    def next_s(self) -> float:
        """Counts a failure, and returns the seconds to wait."""
        self.failures += 1
        return delay_s(self._first_s, self.max_s, self.failures - 1) * self._uniform(_JITTER_MIN, 1.0)

    def reset(self) -> None:
        self.failures = 0
