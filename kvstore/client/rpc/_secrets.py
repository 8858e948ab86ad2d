"""Keeps passwords and tokens out of tracebacks, whose variables error trackers and debug pages record."""

import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any, cast

_CO_COROUTINE = 0x80  # inspect.CO_COROUTINE; importing inspect would make a short command a tenth slower


class _Concealed(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "'***'"


def concealed(text: str) -> str:
    """Returns an equal string whose repr() hides the text, also within a container. This protects a token in every
    frame that it passes through, at no cost per request."""
    return _Concealed(str.__str__(text)) if text and isinstance(text, str) else text


def concealed_metadata(metadata: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Returns the application's metadata as header fields. Any value may be a credential, such as that of a gateway."""
    return tuple((name.lower(), concealed(value)) for name, value in metadata.items())


def handles_password[Function: Callable[..., Any]](function: Function) -> Function:
    """A decorator for a function that receives or reads a password, or a URL that may contain one. The traceback of
    an exception ends at the call of the function, and does not have its arguments."""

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

    is_coroutine = function.__code__.co_flags & _CO_COROUTINE
    return cast(Function, functools.wraps(function)(call_and_await if is_coroutine else call))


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
