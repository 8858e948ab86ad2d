"""The entry point of kvctl, which tries the fast path before it loads the full command line parser."""

from __future__ import annotations

import gc
import os
import signal
import sys

from kvstore.cli.process import Importing


def end_by_sigterm() -> None:
    """Makes SIGTERM terminate kvctl when kvctl is process 1 of a container. The kernel drops signals to process 1
    unless they have a handler. Commands that need to clean up install their own handlers."""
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
    gc.freeze()  # otherwise the garbage collector visits all objects at exit, which takes 50 ms
    return status
