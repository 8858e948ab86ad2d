"""Saves memory by deferring modules that a member's dependencies import but the member does not use.

The standard library, protobuf and uvloop import modules at the top level that only a few of their functions need. For
example, a member without TLS would load OpenSSL, which takes 5 MiB. Both public functions here must run before those
dependencies are imported.

A late import reads the files as they are at that time, and an upgrade may have replaced them. So only self-contained
modules are imported late: standard library modules, packages that the member has not used at all, and tables of
constants. kvstore's own modules are imported at startup (docs/explanation/architecture.md).
"""

from __future__ import annotations

import sys
from _thread import allocate_lock
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

SELDOM_USED = (
    "ast",  # by inspect
    "calendar",  # by protobuf, for timestamps
    "google.protobuf.internal.python_message",  # the Python fallback for protobuf's C implementation
    "hpack.huffman_table",  # by hpack, for headers that a client has compressed
    "ipaddress",  # by urllib.parse, for IPv6 addresses in brackets
    "linecache",  # by traceback
    "locale",  # by subprocess, for text mode
    "tokenize",  # by inspect
)
_lock = allocate_lock()


def defer() -> None:
    """Installs a placeholder for each module in SELDOM_USED that has not been imported yet."""
    for name in SELDOM_USED:
        sys.modules.setdefault(name, _Placeholder(name))
    for name, attribute, replacement in (
        ("ast", "NodeVisitor", _NodeVisitor),
        ("hpack.huffman_table", "decode_huffman", _decode_huffman),
    ):
        if isinstance(module := sys.modules[name], _Placeholder):
            setattr(module, attribute, replacement)


class _Placeholder(ModuleType):
    """Imports the module when one of its names is read for the first time."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__all__":
            raise AttributeError(name)  # otherwise code that scans sys.modules would trigger the import
        return getattr(_imported(self.__name__), name)


@cache
def _imported(name: str) -> ModuleType:
    with _lock:
        if isinstance(sys.modules.get(name), _Placeholder):
            del sys.modules[name]
    return import_module(name)


class _NodeVisitor:
    """A stand-in for ast.NodeVisitor, which a class in `inspect` derives from. `ast` is imported only when that class
    is used to find source code."""

    def __getattr__(self, name: str) -> Any:
        return getattr(_imported("ast").NodeVisitor, name).__get__(self)


def _decode_huffman(data: bytes) -> Any:
    return _imported("hpack.huffman_table").decode_huffman(data)


def import_event_loop_without_tls() -> None:
    """Imports asyncio and uvloop without ssl, so the event loop cannot use TLS. Other packages, such as aiohttp, can
    still import ssl later."""
    if not {"asyncio", "ssl"}.isdisjoint(sys.modules):
        return
    sys.modules["ssl"] = _NoTls("ssl")
    try:
        import_module("uvloop")
    finally:
        del sys.modules["ssl"]


class _NoTls(ModuleType):
    """A stand-in for ssl while the event loop is imported. Its constants are 0, and its classes cannot be
    instantiated."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return 0 if name.isupper() else _Unavailable


class _Unavailable(Exception):
    def __new__(cls, *arguments: object, **named: object) -> _Unavailable:
        raise RuntimeError("this process has no TLS settings, so its event loop was imported without TLS")
