"""Decides which requests need no password, by the route option no-password. Pure.

Invariant: a path is exempt only if every way in which an application may read it lies under a listed path. The path
must begin with the listed segments as it was sent, and must contain nothing by which a reading could leave them.
"""

import re
import unicodedata
from functools import lru_cache
from typing import Final
from urllib.parse import unquote

from kvstore.services.proxy.access.visitor import Visitor
from kvstore.services.proxy.messages import Request

# Dot segments, also with the blanks that Windows drops; empty segments; Java's path parameters; backslashes; escapes
# that a second decoding would resolve; control characters; and the replacement for invalid UTF-8.
_AMBIGUOUS: Final = re.compile(r"\.\.|/[. ]+(?:/|$)|//|[;\\%\x00-\x1f\x7f\ufffd]")
# IIS and some PHP frameworks route by these headers instead of the path.
_PATH_OVERRIDES: Final = frozenset((b"x-original-url", b"x-rewrite-url", b"x_original_url", b"x_rewrite_url"))


def is_exempt(request: Request, path: str, visitor: Visitor, lists: tuple[tuple[str, ...], ...]) -> bool:
    """Returns whether there are lists, and each of them has the request's path or its visitor's address."""
    for entries in lists:
        paths, networks = _split(entries)
        if not (visitor.is_in(networks) or (_is_under(path, paths) and _is_unambiguous(request, path))):
            return False
    return len(lists) > 0


def _is_under(path: str, listed_paths: tuple[str, ...]) -> bool:
    return any(path == listed or path.startswith(listed + "/") for listed in listed_paths)


def _is_unambiguous(request: Request, path: str) -> bool:
    decoded = unquote(path)
    if not decoded.isascii():
        # NFKC turns a full-width dot into a dot. On a whole text, it can take quadratic time.
        decoded = "".join([unicodedata.normalize("NFKC", character) for character in decoded])
    return _AMBIGUOUS.search(decoded) is None and _PATH_OVERRIDES.isdisjoint(request.headers)


@lru_cache(maxsize=1024)
def _split(entries: tuple[str, ...]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the paths and the networks of a list."""
    paths = tuple([entry for entry in entries if entry.startswith("/")])
    return paths, tuple([entry for entry in entries if entry not in paths])
