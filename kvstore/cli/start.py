"""The program kvctl."""

from __future__ import annotations

import gc
import os
import signal
import sys

from kvstore.cli.process import Importing


def end_by_sigterm() -> None:
    """In a container kvctl may be process 1, for which the kernel drops signals that have no handler: it would end only
    when it is killed. Commands that have something to stop set handlers of their own."""
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))


def main() -> int:
    end_by_sigterm()
    with Importing():
        from kvstore.cli.fastpath import commands

        status = commands.run(sys.argv[1:], os.environ)
        if status is not None:
            return status
        from kvstore.cli.main import main as run
    status = run()
    gc.freeze()  # otherwise the interpreter visits all objects as it ends, which takes 50 ms
    return status
