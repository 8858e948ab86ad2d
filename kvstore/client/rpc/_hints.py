"""Messages that show the right form of a call that users of other libraries often guess.

The guessed names stay missing for hasattr(). Define them under `if not TYPE_CHECKING`, so that type checkers report
them too.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, NoReturn

_CLIENT_METHODS = {
    "set": "client.put(key, value)",
    "get_prefix": "client.values(prefix)",
    "delete_prefix": "client.delete(prefix, prefix=True)",
    "watch_prefix": "client.watch(prefix, prefix=True)",
}


def missing_client_attribute(client: object, name: str, later_bases: object) -> Any:
    """Implements a client's `__getattr__`. `later_bases` is its `super()`, which may include an application's mixin."""
    if fallback := getattr(later_bases, "__getattr__", None):
        return fallback(name)
    if form := _CLIENT_METHODS.get(name):
        # Without a name, the traceback does not add a suggestion of its own, such as "get" for "set".
        raise AttributeError(
            f"{type(client).__name__!r} object has no attribute {name!r}: use `{form}`", name=None
        )
    return object.__getattribute__(client, name)  # raises the original error, which may be a property's


def argument_advice(method: str, positional_count: int, named: Mapping[str, object]) -> str:
    """Returns the text to append to the TypeError of a call with these arguments, or "" if there is no advice."""
    if method == "put" and named.keys() & {"ttl", "ttl_s", "ex"}:
        return (
            ": a key expires with its lease; use `lease = client.lease_grant(5)`, "
            "and then `client.put(key, value, lease=lease)` (with asyncio, await both)"
        )
    if method in ("get", "delete") and positional_count > 1:
        return f": call `client.{method}(key)` for each key, or `client.{method}(prefix, prefix=True)`"
    return ""


class MissingField:
    """Raises AttributeError with advice. A `__getattr__` method would slow down the access to every field of a result,
    and a property would appear in the reference."""

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, owner: type, name: str) -> None:
        self._message = f"{owner.__name__!r} object has no attribute {name!r}: {self._advice}"

    def __get__(self, instance: object, owner: type | None = None) -> NoReturn:
        raise AttributeError(self._message)


class ContextManagerTypeError(TypeError, AttributeError):
    """A `with` statement must raise TypeError, while hasattr() expects AttributeError from the same lookup."""


class MissingEnter:
    """The `__enter__` of the asyncio client. With a real method, code that accepts both kinds of context manager would
    take the client for a synchronous one."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner: Any = owner

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if of_mixin := getattr(
            super(self._owner, owner if instance is None else instance), "__enter__", None
        ):
            return of_mixin
        raise ContextManagerTypeError(
            "'Client' object does not support the context manager protocol: this is the asyncio client; "
            "use `async with Client() as client:`, or `from kvstore.client.sync import Client`"
        )


class WarnsIfUnused:
    """An object that has no effect until it is started. Nothing reads it, so no call could raise an error. It instead
    logs `_unused_warning` when it is discarded. Set that attribute last in `__init__`, and clear it on start."""

    _unused_warning = ""

    def __del__(self) -> None:
        # An object that lives until the exit may have been created for forked workers to start.
        if self._unused_warning and not sys.is_finalizing():
            import logging  # Most kvctl commands start without this module.

            logging.getLogger("kvstore.client").warning("%s", self._unused_warning)
