"""A simulated clock for an event loop that does no I/O."""

import selectors


class Clock(selectors.SelectSelector):
    """A selector that advances the time instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []
