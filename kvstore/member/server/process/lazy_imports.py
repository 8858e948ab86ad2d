"""Keeps modules out of a member's memory that it does not use, although others import them for it.

Python's own modules, protobuf and uvloop import at their top what few of their functions need. A member without TLS
would hold OpenSSL, which is 5 MiB. Both functions have to run before these modules are imported.

A module that is imported late comes from the files as they are then, which an upgrade may have replaced. So only what
stands alone is imported late: modules of the standard library, packages that the member has used nothing of before, and
tables of constants. Our own modules are imported at the start (docs/explanation/architecture.md).
"""

from __future__ import annotations

import sys
from _thread import allocate_lock
from importlib import import_module
from types import ModuleType
from typing import Any

SELDOM_USED = (
    "ast",  # by inspect
    "calendar",  # by protobuf, for timestamps
    "google.protobuf.internal.python_message",  # protobuf in Python, where there is none in C
    "hpack.huffman_table",  # by hpack, for headers that a client has compressed
    "ipaddress",  # by urllib.parse, for IPv6 addresses in brackets
    "linecache",  # by traceback
    "locale",  # by subprocess, for texts
    "tokenize",  # by inspect
)
_lock = allocate_lock()


def defer() -> None:
    """Puts a placeholder in the place of each module that is not imported yet."""
    for name in SELDOM_USED:
        sys.modules.setdefault(name, _Placeholder(name))
    for name, attribute, instead in (
        ("ast", "NodeVisitor", _NodeVisitor),
        ("hpack.huffman_table", "decode_huffman", _decode_huffman),
    ):
        if isinstance(module := sys.modules[name], _Placeholder):
            setattr(module, attribute, instead)


class _Placeholder(ModuleType):
    """Imports the module when one of its names is read for the first time."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__all__":
            raise AttributeError(name)  # whoever looks through all modules would import them
        return getattr(_imported(self.__name__), name)


def _imported(name: str) -> ModuleType:
    with _lock:
        if isinstance(sys.modules.get(name), _Placeholder):
            del sys.modules[name]
    return import_module(name)


class _NodeVisitor:
    """For ast.NodeVisitor, which a class of inspect inherits from. It finds the source of a class, and imports ast."""

    def __getattr__(self, name: str) -> Any:
        return getattr(_imported("ast").NodeVisitor, name).__get__(self)


def _decode_huffman(data: bytes) -> Any:
    return _imported("hpack.huffman_table").decode_huffman(data)


def import_event_loop_without_tls() -> None:
    """Imports asyncio and uvloop without ssl, so that this event loop cannot encrypt. Others can import ssl later, as
    aiohttp does."""
    if not {"asyncio", "ssl"}.isdisjoint(sys.modules):
        return
    sys.modules["ssl"] = _NoTls("ssl")
    try:
        import_module("uvloop")
    finally:
        del sys.modules["ssl"]


class _NoTls(ModuleType):
    """Has every name that is read while the event loop is imported: numbers, and classes that nothing is an instance
    of."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return 0 if name.isupper() else _Unavailable


class _Unavailable(Exception):
    def __new__(cls, *arguments: object, **named: object) -> _Unavailable:
        raise RuntimeError("this process has no TLS settings, so its event loop was imported without TLS")
