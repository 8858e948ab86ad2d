"""Lets the periodic jobs of a process wake it together, because a wakeup costs an idle process more than the jobs."""

import random
import time

_PHASE_S = random.SystemRandom().uniform(0, 60)
_EARLY_FRACTION = 0.05
"""The part of an interval by which a timer may fire early without running its job twice for one tick."""


def until_next_s(interval_s: float) -> float:
    """Returns the seconds until the next tick. Jobs share ticks if one interval is a multiple of the other."""
    early_s = _EARLY_FRACTION * interval_s
    return interval_s + early_s - (time.monotonic() + _PHASE_S + early_s) % interval_s
