"""How long one kind of work may go on in an iteration of the event loop. What is left waits for a later one.

Work is done in small steps, of a millisecond at most, and its slice ends after the step that used it up. So the size of
a step decides only by how much a slice is exceeded, on a fast machine or a slow one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

RENEWED_BELOW: Final = 0.8
PAUSE_ITERATIONS: Final = 3
PAUSE_S: Final = 0.001

CallSoon = Callable[[Callable[[], None]], object]
"""Runs a call in the next iteration of the event loop."""


def after_pause(go_on: Callable[[], None], clock: Callable[[], float], call_soon: CallSoon) -> None:
    """Calls the next slice of a long work after PAUSE_ITERATIONS, or earlier if these take PAUSE_S. A put needs several
    iterations from one wait for the network to the next, and would wait for a slice in each. An idle iteration takes
    some microseconds."""
    ends_at = clock() + PAUSE_S

    def wait(left: int) -> None:
        if left and clock() < ends_at:
            call_soon(partial(wait, left - 1))
        else:
            go_on()

    call_soon(partial(wait, PAUSE_ITERATIONS))


class TimeSlice:
    """start(), then spend() after each step, as long as `left` is positive."""

    __slots__ = ("_call_soon", "_clock", "_is_ending", "_seconds", "_since", "left")

    def __init__(self, seconds: float, clock: Callable[[], float], call_soon: CallSoon) -> None:
        """clock: precise seconds."""
        self._seconds = seconds
        self._clock = clock
        self._call_soon = call_soon
        self._is_ending = False
        self._since = 0.0
        self.left = seconds

    def start(self) -> None:
        self._since = self._clock()

    def spend(self) -> float:
        """Counts the time since start() or the last spend(), and returns it."""
        now = self._clock()
        spent, self._since = now - self._since, now
        self.charge(spent)
        return spent

    def charge(self, seconds: float) -> None:
        """Counts time that is not measured."""
        self.left -= seconds
        # While little is used it need not be renewed in each iteration, which would cost every put a call.
        if self.left < RENEWED_BELOW * self._seconds and not self._is_ending:
            self._is_ending = True
            self._call_soon(self._renew)

    def _renew(self) -> None:
        self._is_ending = False
        self.left = self._seconds
