"""Adds the headers of the route option `headers` to responses. Pure.

Invariants: a header that the application has sent is never changed or repeated, Strict-Transport-Security is added only
over HTTPS (RFC 6797 7.2), and no added header makes a response cacheable that is temporary or personal, or that has
caching rules of its own.
"""

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from kvstore.catalog.instance import Instance
from kvstore.services.proxy.headers import SERVER, controls_caches
from kvstore.services.proxy.messages import Response

_HSTS: Final = b"strict-transport-security"
_FORBIDS_CACHING: Final = re.compile(rb"(?i)\bno-(store|cache)\b")
_TEMPORARY_REDIRECTS: Final = (302, 303, 307)


class AddedHeader:
    """One parsed header. `key` is its name in lowercase."""

    def __init__(self, line: str) -> None:
        name, _, value = line.encode().partition(b": ")
        self.name, self.value, self.key = name, value, name.lower()
        self.controls_caches = controls_caches(self.key)
        self.allows_caching = self.controls_caches and not _FORBIDS_CACHING.search(value)


def add_headers(response: Response, lines: tuple[str, ...], is_https: bool) -> None:
    """Adds headers to an instance's response."""
    status = response.status
    may_cache = status < 400 and status not in _TEMPORARY_REDIRECTS
    for name in response.headers:
        if name in (b"set-cookie", b"pragma") or controls_caches(name):
            may_cache = False
    for header in [one for one in _parsed(lines) if one.key not in response.headers]:
        if header.key == _HSTS:
            applies = is_https
        else:
            # The headers of a 304 replace those that the client has stored, which may be the application's own.
            applies = status != 304 and (may_cache or not header.allows_caching)
        if applies:
            response.on_header(header.name, header.value)


def with_headers(own_response: bytes, lines: tuple[str, ...], is_https: bool) -> bytes:
    """Returns one of the proxy's own responses with added headers. Of its own headers, only Server is replaced."""
    head, _, body = own_response.partition(b"\r\n\r\n")
    head += b"\r\n"
    headers = _parsed(lines)
    if any(header.key == b"server" for header in headers):
        head = head.replace(b"\r\n" + SERVER, b"\r\n")
    present = head.lower()
    for header in headers:
        applies = is_https if header.key == _HSTS else not header.controls_caches
        if applies and b"\r\n%b:" % header.key not in present:
            head += b"%b: %b\r\n" % (header.name, header.value)
    return head + b"\r\n" + body


def common_headers(instances: Sequence[Instance]) -> tuple[str, ...]:
    """Returns the headers for the responses that involve no instance: those on which all instances agree that get
    requests, or else all instances. Browsers remember HSTS, so a standby alone must not turn it on."""
    relevant = [instance for instance in instances if instance.is_usable] or list(instances)
    if not relevant:
        return ()
    return tuple([line for line in relevant[0].headers if all(line in one.headers for one in relevant)])


@lru_cache(maxsize=1024)
def _parsed(lines: tuple[str, ...]) -> list[AddedHeader]:
    return [AddedHeader(line) for line in lines]
