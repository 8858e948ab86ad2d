"""The headers that the builtin proxy changes (RFC 9110 7.6.1). All others are passed on as they are.

Hop-by-hop headers, including those listed in Connection, are removed. The body is framed separately on each of the two
connections.

X-Forwarded-For, -Proto and -Host tell an instance about the client. Clients can forge them, so all headers of this kind
are removed unless the client is a trusted proxy. No Via header is added, because nginx and others then disable
compression. Instead, each pass through a built-in proxy adds an entry to CDN-Loop (RFC 8586), which limits loops.
"""

import functools
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from kvstore.services.proxy.messages import InvalidMessage, Message, Request, Response
from kvstore.shared.addresses import parse_ip, parse_network

_HOP_BY_HOP: Final = frozenset(
    b"connection keep-alive proxy-authenticate proxy-authorization proxy-connection te trailer transfer-encoding "
    b"upgrade".split()
)
# The proxy writes Host and X-Forwarded-For itself, and answers "Expect: 100-continue".
_REMOVED_FOR_PROXIES: Final = _HOP_BY_HOP | {b"host", b"expect", b"x-forwarded-for"}
_REMOVED_FOR_CLIENTS: Final = _REMOVED_FOR_PROXIES | {b"forwarded"}
# WSGI and CGI servers do not distinguish underscores from hyphens.
_FORWARDING: Final = re.compile(rb"x[-_](?:forwarded[-_]|real[-_]ip$)")
_PROTOCOL: Final = re.compile(rb"[\w.+-]+(?:/[\w.+-]+)?")
# These protocols carry further requests, which would bypass the routes and could forge X-Forwarded-For.
_CARRIES_HTTP: Final = re.compile(rb"(?:h2c?|http2?|tls)\b")
_CONNECTION_LOGIN: Final = re.compile(rb"(?i)(?:^|,)[ \t]*(?:ntlm|nego|kerberos)")
_CACHEABLE: Final = re.compile(rb"(?i)\b(?:public|(?:s-maxage|max-age)=\"?0*[1-9])")
_PRIVATE: Final = re.compile(rb"(?i)\b(?:private|no-store)(?!=)")
_DIRECTIVE: Final = re.compile(rb'(?:[^,"]|"[^"]*")+')
_SHARING_DIRECTIVES: Final = (b"public", b"private", b"s-maxage")  # private="FIELD" shares all other fields
# CDNs and nginx let these headers override Cache-Control. RFC 9213 names its headers TARGET-Cache-Control.
_CACHE_HEADER: Final = re.compile(rb"(?:.*-)?cache-control|surrogate-control|edge-control|x-accel-expires")
WEBSOCKET: Final = b"websocket"
CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
SERVER: Final = b"Server: kvstore\r\n"
_PASS: Final = b"CDN-Loop: kvstore\r\n"
MAX_PASSES: Final = 8
"""How often a request may pass through built-in proxies. A second pass does not prove a loop: proxies may be chained,
and an application may copy a request's headers when it calls another site."""


class TrustedProxies:
    """The networks of proxies that may name their clients. Raises ValueError for an invalid address or network."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self._networks = [parse_network(network, strict=False) for network in networks]
        self._cached_contains = functools.lru_cache(maxsize=1024)(self._contains)

    def __contains__(self, client_ip: str) -> bool:
        return bool(self._networks) and self._cached_contains(client_ip)

    def _contains(self, client_ip: str) -> bool:
        address = parse_ip(client_ip)
        return address is not None and any(address in network for network in self._networks)


NO_PROXIES: Final = TrustedProxies()


@dataclass(frozen=True, slots=True)
class Peer:
    """The client of a connection."""

    ip: str
    scheme: bytes
    is_trusted: bool
    hides_client: bool = (
        False  # whether `ip` is a load balancer whose PROXY protocol header has named no client
    )


def is_secure(request: Request, peer: Peer) -> bool:
    """Returns whether the client uses TLS, possibly to a trusted proxy in front of this one. The first entry of
    X-Forwarded-Proto describes the client's own connection, and Traefik writes wss for a WebSocket."""
    if peer.is_trusted and b"x-forwarded-proto" in request.headers:
        return request.headers[b"x-forwarded-proto"].partition(b",")[0].strip().lower() in (b"https", b"wss")
    return peer.scheme == b"https"


def request_head(
    request: Request,
    peer: Peer,
    address: str,
    *,
    upgrade: bytes,
    strip: bytes = b"",
    hides_login: bool = False,
) -> bytes:
    """Returns the request line and the headers to send to the instance at `address`. `strip` is a prefix of the
    request's path, which moves to X-Forwarded-Prefix. `upgrade` is the result of offered_upgrade().
    `hides_login` removes the Authorization header."""
    host, target = request.authority or address.encode(), request.target
    if strip:
        target = b"/" + target[len(strip) :].removeprefix(b"/")
    lines = [b"%b %b HTTP/1.1\r\nHost: %b\r\n" % (request.method.encode(), target, host)]
    removed_names = _REMOVED_FOR_PROXIES if peer.is_trusted else _REMOVED_FOR_CLIENTS
    # Most requests have no X- header. max() rules one out faster than matching every name.
    if not peer.is_trusted and request.headers and max(request.headers) > b"x":
        removed_names = removed_names.union(filter(_FORWARDING.match, request.headers))
    trusted_names = request.headers.keys() - request.options if peer.is_trusted else ()
    if hides_login:
        removed_names = removed_names | {b"authorization"}
    if strip:
        removed_names = removed_names | {b"x-forwarded-prefix"}
        outer_prefix = (
            request.headers[b"x-forwarded-prefix"] if b"x-forwarded-prefix" in trusted_names else b""
        )
        lines.append(b"X-Forwarded-Prefix: %b%b\r\n" % (outer_prefix.rstrip(b"/"), strip))
    lines += _kept_lines(request, removed_names)
    earlier_hops = request.headers[b"x-forwarded-for"] + b", " if b"x-forwarded-for" in trusted_names else b""
    lines.append(b"X-Forwarded-For: %b%b\r\n" % (earlier_hops, peer.ip.encode()))
    lines.append(_PASS)
    if b"x-forwarded-proto" not in trusted_names:
        lines.append(b"X-Forwarded-Proto: %b\r\n" % peer.scheme)
    if b"x-forwarded-host" not in trusted_names:
        lines.append(b"X-Forwarded-Host: %b\r\n" % request.authority)
    if upgrade:
        lines.append(upgrade_headers(upgrade))
    if request.is_chunked:
        lines.append(CHUNKED)
    elif request.method in ("POST", "PUT", "PATCH") and b"content-length" not in request.headers:
        lines.append(b"Content-Length: 0\r\n")  # some servers respond with 411 otherwise
    return b"".join(lines) + b"\r\n"


def pass_count(request: Request) -> int:
    """Returns how often the request has already passed through a built-in proxy."""
    entries = request.headers.get(b"cdn-loop")
    return 0 if entries is None else [entry.strip() for entry in entries.split(b",")].count(b"kvstore")


def response_head(request: Request, response: Response, framing: bytes) -> bytes:
    """Returns the status line and the headers to send to the client. `framing` holds the lines that the proxy adds."""
    lines = _kept_lines(response, _HOP_BY_HOP)
    if b"server" not in response.headers:
        lines.append(SERVER)
    if b"date" not in response.headers:
        lines.append(_date_header(int(time.time())))
    version = request.version.encode()
    return b"HTTP/%b %d %b\r\n%b%b\r\n" % (
        version,
        response.status,
        response.reason,
        b"".join(lines),
        framing,
    )


def response_fields(response: Response) -> list[tuple[bytes, bytes]]:
    """Returns the status and the headers of response_head() as HTTP/2 fields."""
    removed = _with_options(response, _HOP_BY_HOP)
    fields = [(b":status", b"%d" % response.status)]
    for name, line in response.lines:
        if name not in removed:
            fields.append((name, _value(name, line)))
    if b"server" not in response.headers:
        fields.append((b"server", _value(b"server", SERVER)))
    if b"date" not in response.headers:
        fields.append((b"date", _value(b"date", _date_header(int(time.time())))))
    return fields


def error_response(request: Request, status: int, text: str, *, keeps_alive: bool) -> bytes:
    """Returns an error response generated by the proxy itself."""
    body = f"kvstore: {text}\n".encode(errors="replace")
    headers = b"Retry-After: 1\r\n" if status == 503 else b""
    return own_response(request, status, body, headers, keeps_alive=keeps_alive)


def own_response(request: Request, status: int, body: bytes, headers: bytes, *, keeps_alive: bool) -> bytes:
    """Returns a plain text response generated by the proxy itself. `headers` holds complete lines."""
    lines = [
        f"HTTP/{request.version} {status} {HTTPStatus(status).phrase}\r\n".encode(),
        b"Content-Type: text/plain; charset=utf-8\r\nContent-Length: %d\r\n" % len(body),
        headers,
        SERVER,
        _date_header(int(time.time())),
        connection_header(request, keeps_alive),
    ]
    return b"".join(lines) + b"\r\n" + (b"" if request.method == "HEAD" else body)


def connection_header(request: Request, keeps_alive: bool) -> bytes:
    """Returns the Connection header of the response, if it needs one."""
    if not keeps_alive:
        return b"Connection: close\r\n"
    return b"Connection: keep-alive\r\n" if request.version == "1.0" else b""


def offered_upgrade(request: Request) -> bytes:
    """Returns the value of the Upgrade header to send to the instance, or b"" for an ordinary request."""
    if b"upgrade" not in request.options:
        return b""
    offer = request.headers.get(b"upgrade", b"")
    if offer.lower() == WEBSOCKET:
        return WEBSOCKET if request.method == "GET" and request.length == 0 else b""
    is_allowed = all(
        _PROTOCOL.fullmatch(name) and not _CARRIES_HTTP.match(name) for name in _protocols(offer)
    )
    return offer if is_allowed and request.version == "1.1" else b""


def accepted_upgrade(offer: bytes, response: Response) -> bytes:
    """Returns the protocol that a 101 response switches to. Raises InvalidMessage unless it was offered."""
    protocol = response.headers.get(b"upgrade", offer)
    if not offer or not set(_protocols(protocol)).issubset(_protocols(offer)):
        raise InvalidMessage("status 101 without an upgrade request for that protocol")
    return WEBSOCKET if set(_protocols(protocol)) == {WEBSOCKET} else protocol


def upgrade_headers(protocol: bytes) -> bytes:
    """Returns the header lines that offer or accept an upgrade."""
    return b"Connection: Upgrade\r\nUpgrade: %b\r\n" % protocol


def names_connection_login(value: bytes) -> bool:
    """Returns whether an Authorization or WWW-Authenticate header names a scheme that logs in the whole connection."""
    return bool(value) and _CONNECTION_LOGIN.search(value) is not None


def is_for_shared_caches(request: Request, response: Response) -> bool:
    """Returns whether a response invites a cache, such as a CDN, to serve it to other clients."""
    if request.method not in ("GET", "HEAD") or b"set-cookie" in response.headers:
        return False
    control = response.headers.get(b"cache-control", b"")
    return _CACHEABLE.search(control) is not None and _PRIVATE.search(control) is None


def controls_caches(name: bytes) -> bool:
    """Returns whether a response header, whose name is in lowercase, tells caches what they may store."""
    return name == b"expires" or _CACHE_HEADER.fullmatch(name) is not None


def make_private(response: Response) -> None:
    """Forbids shared caches to store a response. The directives for the browser's own cache are kept."""
    directives = [one.strip() for one in _DIRECTIVE.findall(response.headers.get(b"cache-control", b""))]
    kept = [one for one in directives if one and one.partition(b"=")[0].lower() not in _SHARING_DIRECTIVES]
    response.lines = [line for line in response.lines if not _CACHE_HEADER.fullmatch(line[0])]
    if response.headers.pop(b"cache-control", None) is None and response.status == 304:
        return  # The header would replace the directives that the browser has stored, such as no-cache.
    response.options = [name for name in response.options if name != b"cache-control"]
    response.on_header(b"Cache-Control", b", ".join([b"private", *kept]))


def _protocols(value: bytes) -> list[bytes]:
    return [name.strip() for name in value.lower().split(b",")]


def _value(name: bytes, line: bytes) -> bytes:
    return line[len(name) + 2 : len(line) - 2]


def _with_options(message: Message, removed: frozenset[bytes]) -> frozenset[bytes]:
    """Adds the names that the Connection header lists."""
    if not removed.issuperset(message.options):
        # Content-Length is kept even if Connection lists it. Otherwise the body would be read as another message.
        removed = removed.union([name for name in message.options if name != b"content-length"])
    return removed


def _kept_lines(message: Message, removed: frozenset[bytes]) -> list[bytes]:
    removed = _with_options(message, removed)
    return [line for name, line in message.lines if name not in removed]


@functools.lru_cache(maxsize=1)
def _date_header(second: int) -> bytes:
    # Importing email.utils for this would take 0.4 MB. Unlike strftime(), asctime() ignores the locale.
    weekday, month, day, clock, year = time.asctime(time.gmtime(second)).split()
    return f"Date: {weekday}, {day.zfill(2)} {month} {year} {clock} GMT\r\n".encode()
