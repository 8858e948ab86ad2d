"""Holds back watchers while more of them are arriving, so that they can share one scan of the history. Pure.

Clients that resume together arrive over many iterations of the event loop. A scan that started with the first client
would have to be repeated for the others.
"""

from typing import Final

from kvstore.member.state.watch.watcher import Watcher

GATHERED_LAG_MIN: Final = 32
"""A new watcher of a range waits only if it is more than this many revisions behind. A shorter scan usually costs about
as much as creating the watch."""
QUIET_ITERATIONS: Final = 4
"""A burst is over after this many iterations without an arrival. An idle member runs them in under a millisecond."""
ITERATIONS_MAX: Final = 64
"""The most iterations that a watcher waits if the arrivals never stop. A member creates over a thousand watches in that
time."""


class Gathering:
    """Collects a burst of watchers."""

    def __init__(self) -> None:
        self.watchers: list[Watcher] = []
        self._iterations = self._quiet_iterations = 0

    def add(self, watcher: Watcher) -> None:
        self.watchers.append(watcher)
        self._quiet_iterations = 0

    def advance(self) -> list[Watcher]:
        """Counts one iteration. Removes and returns the watchers if their wait is over."""
        self._iterations += 1
        self._quiet_iterations += 1
        if self._quiet_iterations <= QUIET_ITERATIONS and self._iterations < ITERATIONS_MAX:
            return []
        watchers, self.watchers, self._iterations = self.watchers, [], 0
        return watchers
