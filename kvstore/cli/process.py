"""kvctl's arguments, output and signals at the level of the process. Imports little, because the fast path uses it."""

from __future__ import annotations

import os
import signal
import sys


class Importing:
    """Makes Ctrl-C terminate the process immediately inside the block, because a KeyboardInterrupt during an import can
    turn into any other error."""

    def __enter__(self) -> None:
        self._before = signal.getsignal(signal.SIGINT)
        self._set(signal.SIG_DFL)

    def __exit__(self, *_: object) -> None:
        self._set(self._before)

    def _set(self, handler: object) -> None:
        if self._before is signal.default_int_handler:
            try:
                signal.signal(signal.SIGINT, handler)  # type: ignore[arg-type]
            except ValueError:  # only the main thread may set signal handlers
                return


def as_bytes(argument: str) -> bytes:
    """Returns the bytes that the shell passed as an argument, which need not be UTF-8."""
    return argument.encode("utf-8", "surrogateescape")


def cannot_write(problem: OSError) -> int:
    """Reports a failure to write output, unless the reader exited as in `kvctl get | head`. Returns the exit status."""
    if not isinstance(problem, BrokenPipeError):
        what = problem.filename or "cannot write the output"
        print(f"Error: {what}: {problem.strerror or problem}", file=sys.stderr)
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # the flush at exit must not fail
    return 1
