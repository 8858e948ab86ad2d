"""Keeps passwords out of tracebacks, whose variables error trackers and debug pages record."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, cast


def handles_password[Function: Callable[..., Any]](function: Function) -> Function:
    """A decorator for a function that receives or reads a password. The traceback of an exception ends at the call of
    the function, and does not have its arguments."""

    def call(*arguments: Any, **named: Any) -> Any:
        unrelated = sys.exception()
        try:
            return function(*arguments, **named)
        except BaseException as error:
            del arguments, named
            _forget_frames(error, unrelated)
            raise

    async def call_and_await(*arguments: Any, **named: Any) -> Any:
        unrelated = sys.exception()
        try:
            return await function(*arguments, **named)
        except BaseException as error:
            del arguments, named
            _forget_frames(error, unrelated)
            raise

    return cast(
        Function, functools.wraps(function)(call_and_await if inspect.iscoroutinefunction(function) else call)
    )


def _forget_frames(error: BaseException | None, unrelated: BaseException | None) -> None:
    """Removes the tracebacks of an exception and its causes, up to the exception that the caller was handling.
    Clearing the frames instead would end any suspended coroutine among them."""
    if error is None or error is unrelated or error.__traceback__ is None:
        return
    error.__traceback__ = None
    if isinstance(error, UnicodeEncodeError | UnicodeDecodeError):  # It contains the whole text.
        error.args, error.object = (error.reason,), cast(Any, error.object[:0])
    _forget_frames(error.__cause__, unrelated)
    _forget_frames(error.__context__, unrelated)
