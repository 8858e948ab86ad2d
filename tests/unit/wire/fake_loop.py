"""An event loop whose clock the test moves, and a transport that records what is written."""

import asyncio
import bisect


class Handle:
    def __init__(self, at, call, arguments):
        self.at, self.call, self.arguments = at, call, arguments
        self.is_cancelled = False

    def cancel(self):
        self.is_cancelled = True


class FakeLoop:
    """The part of an event loop that a protocol uses."""

    def __init__(self):
        self.now = 1000.0
        self._handles = []  # sorted by due time
        self.problems = []  # the contexts that were passed to the exception handler

    def time(self):
        return self.now

    def call_at(self, at, call, *arguments):
        handle = Handle(at, call, arguments)
        bisect.insort(self._handles, handle, key=lambda scheduled: scheduled.at)
        return handle

    def call_later(self, delay_s, call, *arguments):
        return self.call_at(self.now + delay_s, call, *arguments)

    def call_soon(self, call, *arguments):
        return self.call_at(self.now, call, *arguments)

    def run(self, seconds=0.0):
        """Moves the clock, and runs all callbacks that are due by then."""
        until = self.now + seconds
        while self._handles and self._handles[0].at <= until:
            handle = self._handles.pop(0)
            if not handle.is_cancelled:
                self.now = max(self.now, handle.at)
                handle.call(*handle.arguments)
        self.now = until

    def iterate(self):
        """Runs one iteration: all scheduled callbacks, but not the callbacks that they schedule."""
        handles, self._handles = self._handles, []
        for handle in handles:
            handle.call(*handle.arguments)

    def call_exception_handler(self, context):
        self.problems.append(context)

    @property
    def waiting(self):
        """The number of scheduled callbacks."""
        return sum(not handle.is_cancelled for handle in self._handles)


class FakeTransport(asyncio.Transport):
    """Records writes. The test sets `unsent`, the size of the write buffer in bytes. `end` is None while the
    transport is open, and then "closed" or "aborted"."""

    def __init__(self, loop, protocol):
        super().__init__()
        self._loop = loop
        self.protocol = protocol
        self.writes = []
        self.unsent = 0
        self.end = None
        self.reading = True
        self.high_bytes = None
        protocol.connection_made(self)

    def write(self, data):
        assert self.end is None, "write to a closed transport"
        self.writes.append(bytes(data))

    def is_closing(self):
        return self.end is not None

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        self.reading = True

    def get_write_buffer_size(self):
        return self.unsent

    def set_write_buffer_limits(self, high=None, low=None):
        self.high_bytes = high

    def set_protocol(self, protocol):
        self.protocol = protocol

    def close(self):
        """Calls connection_lost() when everything has been sent, like a real transport."""
        self._finish("closed")

    def abort(self):
        self.unsent = 0
        self._finish("aborted")

    def _finish(self, how):
        if self.end is None or how == "aborted":
            self.end = how
        if not self.unsent:
            self._loop.call_soon(self.protocol.connection_lost, None)

    def taken(self):
        """Returns the bytes written since the last call."""
        data = b"".join(self.writes)
        self.writes.clear()
        return data
