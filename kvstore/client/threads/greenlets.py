"""Supports the synchronous client in applications whose threads are greenlets (gunicorn -k gevent, celery -P gevent).

The client's event loop runs on a native thread with an unpatched selector. A greenlet that waits for the loop yields to
other greenlets.
"""

import sys
from collections.abc import Callable
from typing import Any

from kvstore.client.threads import event_loop


def are_threads() -> bool:
    """Returns whether gevent has patched threads. Raises RuntimeError if eventlet has patched them, because eventlet
    cannot wait for a native thread."""
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        raise RuntimeError(
            "the synchronous client does not work with eventlet's monkey_patch(): "
            "use gevent, or monkey_patch(thread=False)"
        )
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def _original(module: str, name: str) -> Any:
    from gevent import monkey

    return monkey.get_original(module, name)


def start_thread(function: Callable[[], object]) -> None:
    """Starts a native thread, bypassing gevent."""
    _original("_thread", "start_new_thread")(function, ())


class EventLoop(event_loop.EventLoop):
    """An event loop for a native thread, which uses the unpatched selector, resolver and threads."""

    def __init__(self) -> None:
        super().__init__(_original("selectors", "DefaultSelector")())

    def start_thread(self, function: Callable[[], object]) -> None:
        start_thread(function)  # A patched thread would be a greenlet that never runs.

    def resolver(self) -> Any:
        return _original("socket", "getaddrinfo")


class Signal:
    """Lets a greenlet wait until a native thread calls release()."""

    def __init__(self) -> None:
        from gevent import get_hub
        from gevent.event import Event

        self._event = Event()
        self._watcher = get_hub().loop.async_()
        self._watcher.start(self._event.set)

    def acquire(self, timeout: float | None = None) -> None:
        """Waits for release(). A signal can be waited for only once."""
        try:
            self._event.wait(timeout)
        finally:
            self._watcher.stop()

    def release(self) -> None:
        self._watcher.send()
