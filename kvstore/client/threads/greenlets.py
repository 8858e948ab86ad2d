"""The synchronous client in programs whose threads are greenlets: gunicorn -k gevent, celery -P gevent.

The client's event loop gets a real thread, and a selector that is not gevent's. Greenlets that wait for it let others
run.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from typing import Any


def are_threads() -> bool:
    """Whether gevent has replaced threads. Raises RuntimeError where eventlet has: it cannot wait for a real thread."""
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
    """Starts a real one."""
    _original("_thread", "start_new_thread")(function, ())


class EventLoop(asyncio.SelectorEventLoop):
    """For a real thread."""

    def __init__(self) -> None:
        super().__init__(_original("selectors", "DefaultSelector")())

    async def getaddrinfo(self, *arguments: Any, **named: Any) -> Any:
        answer: list[Any] = []
        answered = asyncio.Event()

        def look_up() -> None:
            try:
                answer.append(_original("socket", "getaddrinfo")(*arguments, **named))
            except OSError as error:
                answer.append(error)
            self.call_soon_threadsafe(answered.set)

        start_thread(look_up)
        await answered.wait()
        if isinstance(answer[0], OSError):
            raise answer[0]
        return answer[0]


class Signal:
    """Has a greenlet wait for something that happens on a real thread."""

    def __init__(self) -> None:
        from gevent import get_hub
        from gevent.event import Event

        self._event = Event()
        self._watcher = get_hub().loop.async_()
        self._watcher.start(self._event.set)

    def acquire(self, timeout: float | None = None) -> None:
        """Without a timeout it may be interrupted, and then called once more with one."""
        self._event.wait(timeout)
        self._watcher.stop()

    def release(self) -> None:
        self._watcher.send()
