"""Routes, which map HTTP requests to services, and the claims that record them in the store. Pure.

A route is HOST or HOST/PATH, such as `shop.example/api`. The host may begin with `*.`, which matches exactly one label.
The path is a case-sensitive prefix of whole segments. An exact host takes precedence over a wildcard, and then the
longest path wins.

Key:    /kvstore/routes/SERVICE/HOST/PATH/
Value:  {"version":1}

This key is the service's claim to the route. If several services claim a route, the key with the lowest create revision
wins. The store assigns that revision, so every router picks the same owner and no client can forge an earlier claim.

A container's announcer adds the field "origin" (services/readiness/docker/lineage.py). Routers ignore the value.

Any client may have written a key, so readers validate it with the same rules as announcers. A valid route contains only
letters, digits and `*._~-/`, and therefore cannot break out of a quoted string in a proxy's configuration.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

ROUTES_ROOT = "/kvstore/routes/"
CLAIM_VALUE = b'{"version":1}'
MAX_ROUTES = 32  # per instance
MAX_HOST_LENGTH = 253
MAX_PATH_LENGTH = 255
UNTRUSTED_HEADERS = (
    "Forwarded",
    "X-Forwarded-Port",
    "X-Forwarded-Prefix",
    "X-Forwarded-Protocol",
    "X-Forwarded-Scheme",
    "X-Forwarded-Ssl",
    "X-Real-IP",
)
"""Request headers that applications expect from a proxy, so no proxy may pass on a client's values. Proxies also set
X-Forwarded-For, X-Forwarded-Host and X-Forwarded-Proto themselves."""

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:-]{0,127}")  # a valid service name or instance ID
_LABEL = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")
_SEGMENT = re.compile(r"(?!\.\.?$)[A-Za-z0-9._~-]+")


class InvalidRoute(ValueError):
    """A text is not a valid route. The message quotes the text and says what was expected."""

    def __init__(self, text: str, reason: str) -> None:
        super().__init__(f"{text!r} is not a route: {reason}")


@dataclass(frozen=True, slots=True)
class Route:
    """A host and a path prefix in canonical form. Create it with parse_route()."""

    host: str  # in lower case, without a port or a trailing dot
    path: str = ""  # "" matches every path; otherwise it begins with a slash and does not end with one

    def __str__(self) -> str:
        return self.host + self.path

    @property
    def is_wildcard(self) -> bool:
        return self.host.startswith("*.")

    @property
    def precedence(self) -> tuple[bool, int, str, str]:
        """A sort key. In a list sorted by it, the first route that matches a request is the right one."""
        return self.is_wildcard, -len(self.path), self.host, self.path

    @property
    def host_pattern(self) -> str:
        """An unanchored regular expression (PCRE and RE2) for the normalized host. It has no backslashes."""
        return self.host.replace(".", "[.]").replace("*", "[^.]+")

    @property
    def path_pattern(self) -> str:
        """A regular expression (PCRE and RE2) for the start of a path without its query. It has no backslashes."""
        return self.path.replace(".", "[.]") + "(/|$)"

    def matches_path(self, path: str) -> bool:
        """Returns whether the route matches a request's path, which must not include the query."""
        return not self.path or path == self.path or path.startswith(self.path + "/")


def parse_route(text: str) -> Route:
    """Validates a route and returns its canonical form. Raises InvalidRoute."""
    if "://" in text:
        raise InvalidRoute(text, "omit the scheme, as in shop.example/api")
    if not text.isascii():
        raise InvalidRoute(
            text, "only ASCII is allowed; write an international host name in Punycode (xn--...)"
        )
    host, slash, path = text.partition("/")
    host, path = host.lower().removesuffix("."), (slash + path).removesuffix("/")
    if not host:
        raise InvalidRoute(text, "expected a host name first, as in shop.example/api")
    if ":" in host:
        raise InvalidRoute(text, "omit the port, because a route matches on every port")
    labels = host.removeprefix("*.").split(".")
    if "*" in "".join(labels) or "*" in path:
        raise InvalidRoute(
            text, "* is allowed only as the first label, as in *.example; a path is always a prefix"
        )
    if len(host) > MAX_HOST_LENGTH or not all(_LABEL.fullmatch(label) for label in labels):
        raise InvalidRoute(text, f"{host!r} is not a host name")
    for label in labels:
        if label.startswith("xn--") and not _is_punycode(label.removeprefix("xn--")):
            raise InvalidRoute(text, f"{label!r} begins with xn--, but is not valid Punycode")
    if len(path) > MAX_PATH_LENGTH:
        raise InvalidRoute(text, f"the path is longer than {MAX_PATH_LENGTH} characters")
    if not all(_SEGMENT.fullmatch(segment) for segment in path.split("/")[1:]):
        raise InvalidRoute(
            text, "a path segment consists of letters, digits, '.', '_', '~' and '-', and is not '.' or '..'"
        )
    return Route(host, path)


def _is_punycode(encoded: str) -> bool:
    """Returns whether the text is the canonical Punycode (RFC 3492) of a label. Caddy rejects its entire configuration
    if it cannot decode one host name.

    The decoded label is checked only for control characters and surrogates. A stricter check is not possible: Python's
    `idna` codec implements IDNA 2003, which rejects valid names such as straße.example, and routers with different
    Unicode versions must agree on which routes are valid.
    """
    try:
        label = encoded.encode().decode("punycode")
    except UnicodeError:
        return False
    has_control_or_surrogate = any(unicodedata.category(character) in ("Cc", "Cs") for character in label)
    return label.encode("punycode").decode() == encoded and not has_control_or_surrogate


def canonical_routes(texts: Iterable[str]) -> tuple[str, ...]:
    """Validates routes, and returns their canonical forms without duplicates. Raises InvalidRoute."""
    return tuple(dict.fromkeys(str(parse_route(text)) for text in texts))


def request_host(authority: str) -> str:
    """Normalizes a Host header: lower case, without the port or a trailing dot."""
    return authority.partition(":")[0].lower().removesuffix(".")


class Claim(NamedTuple):
    """A service's claim to a route. `revision` is the create revision of its key."""

    service: str
    route: Route
    revision: int


def claims_prefix(service: str) -> bytes:
    return f"{ROUTES_ROOT}{service}/".encode()


def claim_key(service: str, route: Route) -> bytes:
    """Returns the key of a claim. The final slash lets a permission on a prefix cover exactly one host or path."""
    return claims_prefix(service) + f"{route}/".encode()


def parse_claim(key: bytes, create_revision: int) -> Claim:
    """Returns the claim that a key represents. Raises ValueError if the key is invalid or not in canonical form."""
    service, _, text = key.decode(errors="replace").removeprefix(ROUTES_ROOT).partition("/")
    if not NAME.fullmatch(service):
        raise ValueError(f"{service!r} is not the name of a service")
    route = parse_route(text)
    if key != claim_key(service, route):
        raise ValueError(f"expected the key {claim_key(service, route).decode()}")
    return Claim(service, route, create_revision)


class RouteTable:
    """The owner of every claimed route. A table is immutable, and does not depend on the order of its claims."""

    def __init__(self, claims: Iterable[Claim] = ()) -> None:
        claimants: dict[Route, list[str]] = {}
        for claim in sorted(claims, key=lambda claim: (claim.revision, claim.service)):
            claimants.setdefault(claim.route, []).append(claim.service)
        ordered = sorted(claimants, key=lambda route: route.precedence)
        self.owners: Mapping[Route, str] = {route: claimants[route][0] for route in ordered}
        """The service that receives each route's requests, in order of precedence."""
        self.conflicts: Mapping[Route, list[str]] = {
            route: claimants[route][1:] for route in ordered if len(claimants[route]) > 1
        }
        """The services that claim a route but do not own it, in the order in which they would take it over."""
        self._by_host: dict[str, list[tuple[Route, str]]] = {}
        for route, service in self.owners.items():
            self._by_host.setdefault(route.host, []).append((route, service))

    @property
    def hosts(self) -> list[str]:
        """The hosts of all routes, including wildcards, sorted."""
        return sorted(self._by_host)

    def for_host(self, host: str) -> list[tuple[Route, str]]:
        """Returns the routes that apply to a normalized host, with their owners, in order of precedence. The routes of
        a matching wildcard are included."""
        label, _, parent = host.partition(".")
        wildcard = self._by_host.get(f"*.{parent}", []) if label not in ("", "*") else []
        return self._by_host.get(host, []) + wildcard

    def match(self, authority: str, path: str) -> str | None:
        """Returns the service for a request's Host header and path (without the query), or None if no route matches."""
        for route, service in self.for_host(request_host(authority)):
            if route.matches_path(path):
                return service
        return None


def read_table(keys: Iterable[tuple[bytes, int]]) -> tuple[RouteTable, dict[bytes, str]]:
    """Builds the table from (key, create revision) pairs. Also returns the invalid keys, each with the reason."""
    claims, invalid = [], {}
    for key, create_revision in keys:
        try:
            claims.append(parse_claim(key, create_revision))
        except ValueError as error:
            invalid[key] = str(error)
    return RouteTable(claims), invalid
