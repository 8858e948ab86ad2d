"""Identifies the caller of a method, so that an object which threads or tasks share can tell its users apart."""

from __future__ import annotations

import asyncio
import sys
import threading
from contextvars import ContextVar

from kvstore.client.threads import greenlets

synchronous_caller: ContextVar[object] = ContextVar("synchronous_caller")
"""On the background loop, the thread or greenlet on whose behalf a coroutine runs."""


def current_thread() -> object:
    """Returns the running thread or, if gevent has patched threads, the running greenlet."""
    return sys.modules["gevent"].getcurrent() if greenlets.are_threads() else threading.current_thread()


def current_owner() -> object:
    """Returns the task, thread or greenlet that called the client."""
    owner = synchronous_caller.get(None)
    if owner is None and asyncio._get_running_loop() is not None:
        owner = asyncio.current_task()
    return current_thread() if owner is None else owner
