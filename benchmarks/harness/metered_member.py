"""Runs a kvstore member that measures its own event loop: the longest CPU time of one iteration, from the end of one
wait for the network to the start of the next.

    python -m benchmarks.harness.metered_member FILE FLAG...        FILE gets the seconds, as a native double

Only the CPU time of the event loop's thread counts. Other load can briefly make a core several times slower, so a fixed
loop is timed right after a long iteration, and the iteration's time is scaled to the fastest run of that loop. The
member uses asyncio's event loop, because uvloop does not expose its iterations. A reader may reset the file to zero.
"""

import asyncio
import mmap
import selectors
import sys
import time
from pathlib import Path

import uvloop

from kvstore.__main__ import main
from kvstore.member.server.member import MemberServer

SIZE = 8


def fixed_work_s():
    began = time.thread_time()
    for _ in range(5_000):
        pass
    return time.thread_time() - began


class MeteredSelector(selectors.EpollSelector):
    def __init__(self, path):
        super().__init__()
        Path(path).write_bytes(bytes(SIZE))
        with open(path, "r+b") as file:
            self._longest_s = memoryview(mmap.mmap(file.fileno(), SIZE)).cast("d")
        self._fastest_s = min(fixed_work_s() for _ in range(1_000))
        self._woke_at = time.thread_time()

    def reset(self):
        self._longest_s[0], self._woke_at = 0.0, time.thread_time()

    def select(self, timeout=None):
        busy_s = time.thread_time() - self._woke_at
        if busy_s > self._longest_s[0]:
            slow_s = fixed_work_s()
            self._fastest_s = min(self._fastest_s, slow_s)
            self._longest_s[0] = max(self._longest_s[0], busy_s * self._fastest_s / slow_s)
        ready = super().select(timeout)
        self._woke_at = time.thread_time()
        return ready


if __name__ == "__main__":
    selector, serve = MeteredSelector(sys.argv.pop(1)), MemberServer.serve_until_signal

    def serve_after_reset(member):
        """Discards the iterations of the startup, during which no client is served."""
        selector.reset()
        return serve(member)

    MemberServer.serve_until_signal = serve_after_reset
    uvloop.new_event_loop = lambda: asyncio.SelectorEventLoop(selector)
    sys.exit(main())
