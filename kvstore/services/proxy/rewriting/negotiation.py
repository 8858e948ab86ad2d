"""Decides whether a response is compressed, and keeps its headers correct for caches (RFC 9110 8.8.3, 12.5). Pure.

Invariants: a client gets only a coding that it accepts. Every response that another client could get compressed has
Vary: Accept-Encoding. Two different bodies never share a strong ETag, and the application sees only its own ETags.

A compressed response's strong ETag gets a suffix, as in Caddy, because a weak one would fail every If-Match. The suffix
stays in If-Range, so a client that holds a part of a compressed body never gets a range of the original.
"""

import re
from functools import lru_cache
from typing import Final

from kvstore.services.proxy.messages import Message, Request, Response
from kvstore.services.proxy.rewriting.encoders import GZIP, HAS_ZSTD, ZSTD

MIN_BYTES: Final = 1024
"""Shorter bodies fit into one packet anyway."""
_TEXT: Final = re.compile(
    rb"(?i)(?:text/(?!event-stream)[^;\s]+|[^;\s]+\+(?:json|xml)"
    rb"|application/(?:json|xml|(?:x-)?(?:javascript|ndjson|yaml)|wasm))\s*(?:;|$)"
)
_WEIGHT: Final = re.compile(rb"\s*q\s*=\s*([01](?:\.[0-9]*)?)\s*")
# The application has encoded the body, or vouches for its exact bytes.
_FIXED_BODY: Final = frozenset(b"content-encoding content-digest content-md5 digest repr-digest".split())
# Plain -gzip would be confused with the suffix that Apache and Caddy add behind the proxy.
_SUFFIX: Final = b"-kvstore-"
_ANY_SUFFIX: Final = re.compile(_SUFFIX + rb"(?:zstd|gzip)\b")


class Negotiation:
    """The compression of one request's response. The constructor restores the application's ETags in the request."""

    def __init__(self, request: Request) -> None:
        headers = request.headers
        self._request = request
        self._coding = b"" if _forbids_changes(request) else _preferred(headers.get(b"accept-encoding", b""))
        self._cached_etags = headers.get(b"if-none-match", b"")
        if _SUFFIX in self._cached_etags:
            if request.method not in ("GET", "HEAD"):
                _replace(request, b"If-None-Match", _ANY_SUFFIX.sub(b"", self._cached_etags))
            elif self._coding:  # A cache must not be told to reuse a coding that its client does not accept.
                _replace(request, b"If-None-Match", self._cached_etags.replace(_SUFFIX + self._coding, b""))
        if _SUFFIX in headers.get(b"if-match", b""):
            _replace(request, b"If-Match", _ANY_SUFFIX.sub(b"", headers[b"if-match"]))

    def choose(self, response: Response, may_compress: bool) -> bytes:
        """Returns the coding for a response, or b"", and updates the headers that do not depend on its use."""
        headers, request = response.headers, self._request
        if response.status == 304:
            etag = _with_suffix(headers.get(b"etag", b""), self._coding)
            if self._coding and etag and etag in self._cached_etags:
                _replace(response, b"ETag", etag)
            if b"vary" in headers:  # A new Vary header would replace the one that the client has stored.
                _add_vary(response)
            return b""
        if not may_compress or response.status not in (200, 206) or not _is_compressible(response):
            return b""
        is_whole = response.status == 200 and request.method != "HEAD"
        if is_whole and response.length is not None and response.length < MIN_BYTES:
            return b""
        _add_vary(response)
        # HTTP/1.0 has no chunks, so its client could not tell a truncated body from a complete one.
        return (
            self._coding if is_whole and request.version != "1.0" and b"range" not in request.headers else b""
        )


def mark_encoded(response: Response, coding: bytes, length: int | None) -> None:
    """Makes a response's head describe its compressed body, whose length may be unknown."""
    _remove(response, b"content-length")
    response.length = length
    if length is not None:
        response.on_header(b"Content-Length", b"%d" % length)
    _replace(response, b"Content-Encoding", coding)
    # Without this header, a client may try to resume the body with If-Range and a date.
    _replace(response, b"Accept-Ranges", b"none")
    if etag := response.headers.get(b"etag"):
        _replace(response, b"ETag", _with_suffix(etag, coding))


@lru_cache(maxsize=64)
def _preferred(accept_encoding: bytes) -> bytes:
    """Returns the coding with the highest weight, which is zstd in a tie, or b"" if the client prefers none."""
    weights: dict[bytes, float] = {}
    for item in accept_encoding.lower().split(b",", 32)[:32]:
        name, _, parameter = item.partition(b";")
        match = _WEIGHT.fullmatch(parameter)
        weights[name.strip()] = float(match[1]) if match else 0.0 if parameter else 1.0
    zstd = weights.get(ZSTD, 0.0) if HAS_ZSTD else 0.0  # Many clients that send * are older than zstd.
    gzip = weights.get(GZIP, weights.get(b"*", 0.0))
    if max(zstd, gzip) == 0 or max(zstd, gzip) < weights.get(b"identity", 0.0):
        return b""
    return ZSTD if zstd >= gzip else GZIP


def _is_compressible(response: Response) -> bool:
    is_text = _TEXT.match(response.headers.get(b"content-type", b"")) is not None
    return is_text and _FIXED_BODY.isdisjoint(response.headers) and not _forbids_changes(response)


def _forbids_changes(message: Message) -> bool:
    return b"no-transform" in message.headers.get(b"cache-control", b"").lower()


def _with_suffix(etag: bytes, coding: bytes) -> bytes:
    """Returns the ETag of the compressed body. A weak ETag already covers all codings."""
    if not etag or etag.startswith(b"W/"):
        return etag
    return etag.removesuffix(b'"') + _SUFFIX + coding + (b'"' if etag.endswith(b'"') else b"")


def _add_vary(response: Response) -> None:
    vary = response.headers.get(b"vary", b"")
    names = [name.strip() for name in vary.lower().split(b",")]
    if b"accept-encoding" not in names and b"*" not in names:
        # Some caches read only one Vary line.
        _replace(response, b"Vary", vary + b", Accept-Encoding" if vary else b"Accept-Encoding")


def _replace(message: Message, name: bytes, value: bytes) -> None:
    _remove(message, name.lower())
    message.on_header(name, value)


def _remove(message: Message, key: bytes) -> None:
    if message.headers.pop(key, None) is not None:
        message.lines = [line for line in message.lines if line[0] != key]
