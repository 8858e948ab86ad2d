"""The headers that the builtin proxy changes (RFC 9110 7.6.1). All others are passed on as they are.

Hop-by-hop headers, including those listed in Connection, are removed. Each side does its own body framing.

X-Forwarded-For, -Proto and -Host tell an instance about the client. Clients can forge them, so they are replaced unless
the client is a trusted proxy. No Via header is added: nginx and others turn compression off when they see one.
"""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Iterable

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

HOP_BY_HOP = (
    *("Connection", "Keep-Alive", "Proxy-Authenticate", "Proxy-Authorization", "Proxy-Connection"),
    *("TE", "Trailer", "Transfer-Encoding", "Upgrade"),
)
# These are kept even if Connection lists them. Otherwise a client could make the proxy drop a header that it needs.
_NEVER_REMOVED = frozenset(("", "close", "keep-alive", "upgrade", "host", "content-length"))
WEBSOCKET = {"Connection": "Upgrade", "Upgrade": "websocket"}


class TrustedProxies:
    """The networks whose X-Forwarded-* headers are kept. Raises ValueError for an invalid address or network."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self._networks = [ipaddress.ip_network(one, strict=False) for one in networks]
        self._cached = functools.lru_cache(maxsize=1024)(self._contains)

    def __contains__(self, client_ip: str) -> bool:
        return bool(self._networks) and self._cached(client_ip)

    def _contains(self, client_ip: str) -> bool:
        try:
            address = ipaddress.ip_address(client_ip)
        except ValueError:
            return False
        mapped = getattr(address, "ipv4_mapped", None)
        return any((mapped or address) in network for network in self._networks)


NO_PROXIES = TrustedProxies()


def request_target(request: web.BaseRequest) -> str:
    """Path and query as the client sent them. A proxy may also get an absolute URL (RFC 9112 3.2.2)."""
    path = request.raw_path
    return path if path.startswith("/") else request.rel_url.raw_path_qs or "/"


def request_authority(request: web.BaseRequest) -> str:
    """Returns the requested HOST[:PORT]. An absolute URL overrides the Host header."""
    if request.raw_path.startswith(("http:", "https:")):
        return URL(request.raw_path, encoded=True).raw_authority
    return request.headers.get("Host", "")


def request_headers(request: web.BaseRequest, trusted: TrustedProxies) -> CIMultiDict[str]:
    """The headers to send to an instance."""
    headers = request.headers.copy()
    _remove_hop_by_hop(headers)
    headers.popall("Expect", None)  # the proxy itself answers "Expect: 100-continue"
    if request.raw_path.startswith(("http:", "https:")):
        headers["Host"] = request_authority(request)
    client_ip = request.remote or "unknown"
    if client_ip in trusted:
        headers["X-Forwarded-For"] = ", ".join([*headers.getall("X-Forwarded-For", []), client_ip])
        headers.setdefault("X-Forwarded-Proto", request.scheme)
        headers.setdefault("X-Forwarded-Host", headers.get("Host", ""))
    else:
        headers.popall("Forwarded", None)
        headers["X-Forwarded-For"] = client_ip
        headers["X-Forwarded-Proto"] = request.scheme
        headers["X-Forwarded-Host"] = headers.get("Host", "")
    return headers


def response_headers(answer: aiohttp.ClientResponse) -> CIMultiDict[str]:
    """The headers to send to the client."""
    headers = answer.headers.copy()
    _remove_hop_by_hop(headers)
    headers.setdefault("Server", "kvstore")  # otherwise aiohttp adds its own name and version
    return headers


def is_websocket(request: web.BaseRequest) -> bool:
    """Whether the client asks to upgrade the connection to a websocket."""
    headers = request.headers
    return (
        headers.get("Upgrade", "").lower() == "websocket"
        and request.method == "GET"
        and not request.body_exists
        and any(token.strip().lower() == "upgrade" for token in headers.get("Connection", "").split(","))
    )


def _remove_hop_by_hop(headers: CIMultiDict[str]) -> None:
    for value in headers.getall("Connection", ()):
        for token in value.split(","):
            if (name := token.strip().lower()) not in _NEVER_REMOVED:
                headers.popall(name, None)
    for name in HOP_BY_HOP:
        headers.popall(name, None)
