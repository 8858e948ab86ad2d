"""Validates the response headers that an instance asks the proxy to add. Each has the form "Name: value". Pure.

Invariant: a valid header is one line of printable ASCII, and cannot change where a response ends or how it is decoded.
"""

import re

MAX_HEADERS = 32
MAX_BYTES = 8192
"""The size limit of all headers together. They are in the instance's record, which every proxy holds."""
_HEADER = re.compile(r"([!#$%&'*+.^_`|~0-9A-Za-z-]+): (.+)")
_URL = re.compile(r"(?:https?|wss?): //")  # a line that continues the value of the previous one
_FRAMING = frozenset(
    "connection content-encoding content-length content-range keep-alive proxy-authenticate proxy-authorization "
    "proxy-connection te trailer transfer-encoding upgrade".split()
)


def headers_problem(headers: tuple[str, ...]) -> str:
    """Returns why a list of headers is invalid, or ""."""
    for header in headers:
        if "\r" in header or "\n" in header:
            return f"{header!r} contains a line break; give each header separately, on one line"
        if not (header.isascii() and header.isprintable()):
            return f"{header!r} contains a character that is not printable ASCII; remove or percent-encode it"
        if not (match := _HEADER.fullmatch(header)) or match[2] != match[2].strip() or _URL.match(header):
            return f"{header!r} is not a header with a value, such as 'X-Frame-Options: DENY'"
        if match[1].lower() in _FRAMING:
            return f"{match[1]} describes how a response is transferred, so it cannot be added; remove it"
    if len(headers) > MAX_HEADERS or sum(map(len, headers)) > MAX_BYTES:
        return (
            f"there are more than {MAX_HEADERS} headers or {MAX_BYTES} bytes; let the application send them"
        )
    return ""
