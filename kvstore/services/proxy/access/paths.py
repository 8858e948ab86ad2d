"""The ways in which applications read a request's path. Pure.

A request is routed by its path as it was sent, but many applications normalize the path first, and then serve //admin,
/%61dmin or /x/../admin as /admin. They differ in which steps they take, and in which order.
"""

import re
import string
from typing import Final
from urllib.parse import unquote

_ESCAPE: Final = re.compile(r"%([0-9A-Fa-f]{2})")
_SLASHES: Final = re.compile(r"//+")
_UNRESERVED: Final = frozenset(string.ascii_letters + string.digits + "-._~")  # RFC 3986 2.3


def has_other_readings(path: str) -> bool:
    """Returns False if readings() has only the path itself. It is much cheaper."""
    return "%" in path or "//" in path or "/." in path


def readings(path: str) -> set[str]:
    """Returns the path, and what it becomes if escapes are decoded, slashes are merged and dot segments are removed.
    Escapes are decoded once: either those of unreserved characters, or all, as in WSGI."""
    found = _normalized({path})
    return _normalized({*found, *map(_decode_unreserved, found), *map(unquote, found)})


def _normalized(paths: set[str]) -> set[str]:
    merged = {_SLASHES.sub("/", path) for path in paths}
    resolved = {_without_dot_segments(path) for path in paths | merged}
    return paths | merged | resolved | {_SLASHES.sub("/", path) for path in resolved}


def _decode_unreserved(path: str) -> str:
    return _ESCAPE.sub(
        lambda match: one if (one := chr(int(match[1], 16))) in _UNRESERVED else match[0], path
    )


def _without_dot_segments(path: str) -> str:
    """Follows RFC 3986 5.2.4, except for a final slash, on which no route depends."""
    if "/." not in path:
        return path
    kept: list[str] = []
    for segment in path.split("/")[1:]:
        if segment == "..":
            del kept[-1:]
        elif segment != ".":
            kept.append(segment)
    return "/" + "/".join(kept)
