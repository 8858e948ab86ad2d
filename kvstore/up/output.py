"""Collects the output of the parts, and writes the log of `kvctl up`.

Invariant: a log that is slow, full or closed never blocks the supervisor, and so never blocks a part.
"""

import os
import select
import time

LINE_BYTES_MAX = 1 << 16
PENDING_BYTES_MAX = 1 << 20
"""The amount of output that can wait for a slow reader. Further lines are counted and dropped."""


class Log:
    """The log on a descriptor, in which each line begins with the name of its part."""

    def __init__(self, descriptor: int = 2) -> None:
        self.descriptor = descriptor
        self.pending = bytearray()
        self._dropped_count = 0

    def say(self, text: str) -> None:
        """Logs a message from `kvctl up` itself."""
        seconds, microseconds = divmod(time.time_ns() // 1000, 10**6)
        moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))
        self.add("up", os.fsencode(f"{moment}.{microseconds:06d}Z {text}"))

    def add(self, name: str, text: bytes) -> None:
        lines = text.splitlines()
        if len(self.pending) > PENDING_BYTES_MAX:
            self._dropped_count += len(lines)
        else:
            self.pending += b"".join(b"%-9s | %s\n" % (name.encode(), line) for line in lines)
        self.flush()

    def flush(self, timeout_s: float = 0.0) -> None:
        """Writes as much as the reader accepts. The descriptor stays in blocking mode, because other processes share
        it."""
        try:
            while self.pending and select.select([], [self.descriptor], [], timeout_s)[1]:
                del self.pending[: os.write(self.descriptor, self.pending[: select.PIPE_BUF])]
        except OSError:
            self.pending.clear()
        if self._dropped_count and not self.pending:
            count, self._dropped_count = self._dropped_count, 0
            self.say(f"warning: dropped {count} lines, because the log was not read")


def without_info(text: bytes) -> bytes:
    """Removes the lines of level info from a member's log in the console format, and keeps all other lines."""
    return b"".join(line for line in text.splitlines(keepends=True) if line.split(b"\t", 2)[1:2] != [b"info"])


class LineReader:
    """Reads whole lines from a pipe without blocking."""

    def __init__(self, pipe: int) -> None:
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self._partial = b""

    def fileno(self) -> int:
        return self._pipe

    def read(self, *, is_final: bool = False) -> bytes:
        """Returns the complete lines in the pipe. With `is_final`, an unterminated line is included."""
        try:
            data = self._partial + os.read(self._pipe, LINE_BYTES_MAX)
        except BlockingIOError:
            data = self._partial
        end = data.rfind(b"\n") + 1
        if is_final or len(data) - end >= LINE_BYTES_MAX:
            end = len(data)
        self._partial = data[end:]
        return data[:end]
