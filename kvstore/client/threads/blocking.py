"""Wrappers that derive the classes in client/sync.py from the asyncio classes. Methods run on the background loop.

Each synchronous class lists its methods; their arguments, types and docstrings come from the asynchronous class.
"""

import asyncio
import functools
import inspect
import re
from annotationlib import Format
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Concatenate, Protocol, Self, cast, overload

from kvstore.client.requests import Key
from kvstore.client.threads.background_loop import call, iterate, run


class LookupWithDefault(Protocol):
    """The type of methods that return a value or a default. It is needed because awaited() does not preserve
    overloads."""

    @overload
    def __call__(self, key: Key, default: bytes) -> bytes: ...

    @overload
    def __call__(self, key: Key, default: bytes | None = None) -> bytes | None: ...


class Blocking[Of]:
    """The base class of the synchronous classes. `_of` is the asynchronous object that does the work."""

    def __init__(self, of: Of) -> None:
        self._of = of

    def __init_subclass__(cls, *, of: type | None = None) -> None:
        """Copies the docstrings of the asynchronous class `of`, without the async and await keywords."""
        super().__init_subclass__()
        for name, value in vars(cls).items() if of else ():
            if not name.startswith("_"):
                value.__doc__ = _synchronous(getattr(of, name, value).__doc__)
                if inspect.isfunction(value):
                    value.__qualname__ = f"{cls.__qualname__}.{name}"
        cls.__doc__ = _synchronous(of.__doc__) if of else cls.__doc__


def _synchronous(text: str | None) -> str | None:
    return text and re.sub(r"\b(async|await) ", "", text)


class BlockingContext[Entered: AbstractAsyncContextManager[Any]](Blocking[Entered]):
    """A synchronous wrapper of an asynchronous context manager."""

    def __enter__(self) -> Self:
        run(self._of.__aenter__(), self._undo_enter)
        return self

    async def _undo_enter(self, result: object) -> None:
        await self._of.__aexit__(asyncio.CancelledError, asyncio.CancelledError(), None)

    def __exit__(self, *raised: Any) -> None:
        run(self._of.__aexit__(*raised))


def shown[T](attribute: Callable[[Any], T]) -> T:
    """Returns a property that reads the given property of the asynchronous object."""
    read = cast(property, attribute).fget
    assert read is not None, "a property can be read"
    return cast(T, property(functools.wraps(read)(lambda self: read(self._of))))


def awaited[**Given, T](
    method: Callable[Concatenate[Any, Given], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, Given], T]:
    """Returns a synchronous method that waits for the result of the coroutine method."""

    @functools.wraps(method)
    def wrapper(self: Blocking[Any], /, *arguments: Given.args, **named: Given.kwargs) -> T:
        return run(method(self._of, *arguments, **named))

    return wrapper


def iterated[**Given, T](
    method: Callable[Concatenate[Any, Given], AsyncIterator[T]],
) -> Callable[Concatenate[Any, Given], Iterator[T]]:
    """Returns a synchronous method that iterates over the items of the asynchronous iterator."""

    @functools.wraps(method)
    def wrapper(self: Blocking[Any], /, *arguments: Given.args, **named: Given.kwargs) -> Iterator[T]:
        return iterate(method(self._of, *arguments, **named), self)

    signature = inspect.signature(method, annotation_format=Format.STRING)
    returned = signature.return_annotation.replace("AsyncIterator", "Iterator")
    wrapper.__signature__ = signature.replace(return_annotation=returned)  # type: ignore[attr-defined]
    return wrapper


def made[**Given, Of, Made](
    method: Callable[Concatenate[Any, Given], Of], kind: Callable[[Of], Made]
) -> Callable[Concatenate[Any, Given], Made]:
    """Returns a synchronous method that wraps the result of `method` in the synchronous class `kind`."""

    @functools.wraps(method)
    def wrapper(self: Blocking[Any], /, *arguments: Given.args, **named: Given.kwargs) -> Made:
        return kind(call(method, self._of, *arguments, **named))

    # The bare name of the result also fits the synchronous class.
    wrapper.__signature__ = inspect.signature(method, annotation_format=Format.STRING)  # type: ignore[attr-defined]
    return wrapper
