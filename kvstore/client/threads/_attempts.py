"""Remembers in which functions acquire() has just failed, so that a release() in their `finally` clauses does nothing.

A frame keeps its variables alive. Each use of a lock therefore forgets the failures of all functions that have
returned, which can no longer call release(). Any thread may use these classes, because each change is one atomic
operation.
"""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections import deque
from collections.abc import Iterable
from contextvars import ContextVar
from types import FrameType
from typing import Any, Generic, NamedTuple, TypeVar

B = TypeVar("B")


class CallSite(NamedTuple, Generic[B]):
    """The frame and instruction of a call, and the blocks of the lock that enclose it."""

    frame: FrameType | None = None
    instruction: int = 0
    blocks: tuple[B, ...] = ()


NO_SITE: CallSite[Any] = CallSite()

_attempts: ContextVar[tuple[weakref.ref[Attempt[Any]], ...]] = ContextVar("attempts", default=())


class Attempt(Generic[B]):
    """A call of acquire(). It knows the earlier attempts of its context, because a caller whose attempt has failed may
    try again from another function, or through wait_for() or to_thread()."""

    def __init__(self, site: CallSite[B]) -> None:
        self.site = site
        self.earlier = tuple(attempt for attempt in _attempts.get() if attempt() is not None)
        _attempts.set((*self.earlier, weakref.ref(self)))


class Failures(Generic[B]):
    """The failed attempts of one lock object, at most one per frame."""

    def __init__(self) -> None:
        self._failed: deque[Attempt[B]] = deque(maxlen=256)

    def record(self, attempt: Attempt[B]) -> None:
        self.take(attempt.site.frame)
        attempt.earlier = ()  # Only a successful attempt needs them.
        self._failed.append(attempt)

    def record_success(self, attempt: Attempt[B]) -> None:
        """Forgets the caller's earlier failures, so that its release() takes effect."""
        self.take(attempt.site.frame)
        self._forget(failure for earlier in attempt.earlier if (failure := earlier()) is not None)

    def take(self, frame: FrameType | None) -> CallSite[B] | None:
        """Returns the acquire() that last failed in this frame, if there is one, and forgets it."""
        own = [attempt for attempt in self._failed.copy() if attempt.site.frame is frame]
        self._forget(own)
        return own[-1].site if own else None

    def forget_returned(self) -> None:
        """Frees the variables of the functions that have returned. Their finalizers may block or use the client, so the
        background loop must not call this method."""
        self._forget(attempt for attempt in self._failed.copy() if _has_returned(attempt.site.frame))

    def _forget(self, failures: Iterable[Attempt[B]]) -> None:
        for attempt in failures:
            with contextlib.suppress(ValueError):
                self._failed.remove(attempt)


def _has_returned(frame: FrameType | None) -> bool:
    """Returns whether the frame's function is neither running nor suspended.

    In CPython, a thread or generator owns a call's code and variables until the call ends, and then passes them to the
    frame object. A reference count would miss a function that keeps its exception, whose traceback has the frame."""
    return frame is not None and any(owned is frame.f_code for owned in gc.get_referents(frame))
