"""The process of a simulated member, which lasts from a start until the next crash or stop."""

from kvstore.member.replication.recovery import OlderDataDirectory
from kvstore.member.state.storage.process import CORRUPTION_ERRORS
from tests.unit.wal.simulated_disk import PowerCut


class Process:
    """Schedules calls for a member. They are dropped when the process has ended, and wait while it is paused."""

    def __init__(self, simulator, name, *, clock_rate=1.0, clock_offset=0.0):
        """`clock_rate` is the number of seconds that the member's clock advances per simulated second. `clock_offset`
        is that clock's reading at simulated time 0."""
        self.simulator = simulator
        self.name = name
        self._clock_rate = clock_rate
        self._clock_offset = clock_offset
        self.ended = False
        self.paused_until = 0.0
        self.on_power_cut = lambda: None
        """Called when the simulated disk loses power during a write."""
        self.on_old_data_directory = raise_
        self.on_corruption = raise_

    def now(self):
        """Returns the time of the member's own clock."""
        return self._clock_offset + self.simulator.now * self._clock_rate

    def call_later(self, delay, call):
        """Calls schedule() with a delay that is measured by the member's own clock."""
        self.schedule(delay / self._clock_rate, call)

    def schedule(self, delay, call):
        self.simulator.schedule(delay, lambda: self._run(call))

    def _run(self, call):
        if self.ended:
            return
        pause = self.paused_until - self.simulator.now
        if pause > 0:
            self.simulator.schedule(pause, lambda: self._run(call))
            return
        try:
            call()
        except PowerCut:
            self.on_power_cut()
        except OlderDataDirectory as problem:
            self.on_old_data_directory(problem)
        except CORRUPTION_ERRORS as problem:
            self.on_corruption(problem)


def raise_(problem):
    raise problem
