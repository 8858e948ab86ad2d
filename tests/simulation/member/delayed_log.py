"""The write-ahead log of a simulated member, whose writes take simulated time."""

from kvstore.member.wal.writer import IDLE_S
from kvstore.shared.meters import DISK_SECONDS, Histogram


class DelayedLog:
    """Drives a WalWriter that has no thread. Flushes its queue after a delay, and calls idle() after IDLE_S without a
    write."""

    def __init__(self, writer, process, *, delay):
        self.writer = writer
        self._process = process
        self._delay = delay
        self.disk_seconds = Histogram(DISK_SECONDS)
        self._is_scheduled = False
        self._idle_at = 0.0

    def submit(self, ready):
        durable = self.writer.submit(ready)
        self._schedule_flush()
        return durable

    def defer_hard_state(self, number, hard_state):
        self.writer.defer_hard_state(number, hard_state)

    def read(self, wanted, done):
        self._process.schedule(self._delay(), lambda: done(self.writer.read_now(wanted)))

    def release(self, index):
        self.writer.release(index)
        self._schedule_flush()

    def _schedule_flush(self):
        if not self._is_scheduled:
            self._is_scheduled = True
            delay = self._delay()
            self._process.schedule(delay, lambda: self._flush(delay))

    def _flush(self, delay):
        self._is_scheduled = False
        if self.writer.flush():
            self.disk_seconds.observe(delay)
        self._idle_at = self._process.simulator.now + IDLE_S
        self._process.schedule(IDLE_S, self._idle)

    def _idle(self):
        if self._process.simulator.now >= self._idle_at and not self._is_scheduled:
            self.writer.idle()
