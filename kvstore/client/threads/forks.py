"""Begins anew in a forked process: threads and event loops do not survive a fork, and connections are the parent's.

Python tells of its own forks. uWSGI forks in C, so whoever is about to use what is the parent's calls notice().
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

_hooks: list[Callable[[], None]] = []
_pid = os.getpid()
# Whoever takes it out calls the hooks: a lock may have been held by another thread at the fork.
_turn = [None]


def in_child(hook: Callable[[], None]) -> None:
    """Has this function called in each forked process."""
    _hooks.append(hook)


def notice() -> None:
    global _pid
    while _pid != os.getpid():
        try:
            _turn.pop()
        except IndexError:  # another thread is at it
            time.sleep(0.001)
            continue
        if _pid != os.getpid():  # else another thread was faster
            for hook in _hooks:
                hook()
            _pid = os.getpid()
        _turn.append(None)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=notice)
