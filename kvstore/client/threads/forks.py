"""Resets state in a forked process: threads and event loops do not survive a fork, and connections belong to the
parent.

Python runs the hooks automatically after os.fork(). uWSGI forks from C without telling Python, so code must also call
notice() before it uses inherited state.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

_hooks: list[Callable[[], None]] = []
_pid = os.getpid()
# Only the thread that has popped this list's single item may run the hooks. A lock would not work: another thread may
# hold it during the fork.
_hook_token = [None]


def in_child(hook: Callable[[], None]) -> None:
    """Registers a function to be called in each forked process."""
    _hooks.append(hook)


def notice() -> None:
    """Runs the hooks if this process was forked since they last ran."""
    global _pid
    while _pid != os.getpid():
        try:
            _hook_token.pop()
        except IndexError:  # Another thread is running the hooks.
            time.sleep(0.001)
            continue
        if _pid != os.getpid():  # Another thread may have run the hooks already.
            for hook in _hooks:
                hook()
            _pid = os.getpid()
        _hook_token.append(None)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=notice)
