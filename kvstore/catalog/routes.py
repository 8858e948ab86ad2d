"""Routes, which map HTTP requests to services, and the claims that record them in the store. Pure.

A route is HOST or HOST/PATH, such as `shop.example/api`. The host may begin with `*.`, which matches exactly one label.
The path is a case-sensitive prefix of whole segments. An exact host takes precedence over a wildcard, and then the
longest path wins.

Key:    /kvstore/routes/SERVICE/HOST/PATH/
Value:  {"version":1}

This key is the service's claim to the route. If several services claim a route, the key with the lowest create revision
wins. The store assigns that revision, so every router picks the same owner and no client can forge an earlier claim.

A claim with a lease is an announcer's. Its route is *announced*, and leads only to the instances that accept it
(instance.py). A claim without a lease is an operator's, and its route leads to all instances of the service.

A container's announcer adds the field "origin" (services/readiness/docker/lineage.py). Routers ignore the value.
The key of a private route's access rules is that of the claim, followed by `.rules` (route_rules.py).

Any client may have written a key, so readers validate it with the same rules as announcers. A valid route contains only
letters, digits and `*._~-/`, and therefore cannot break out of a quoted string in a proxy's configuration.
"""

import copy
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, Protocol

from kvstore.catalog.route_rules import RouteRules, decode_rules

ROUTES_ROOT = "/kvstore/routes/"
CLAIM_VALUE = b'{"version":1}'
_RULES_SUFFIX = b".rules"  # The key of a claim ends with a slash.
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
    has_control_or_surrogate = re.search(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]", label)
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
    is_announced: bool = False  # whether its key has a lease


def claims_prefix(service: str) -> bytes:
    return f"{ROUTES_ROOT}{service}/".encode()


def claim_key(service: str, route: Route) -> bytes:
    """Returns the key of a claim. The final slash lets a permission on a prefix cover exactly one host or path."""
    return claims_prefix(service) + f"{route}/".encode()


def parse_claim(key: bytes, create_revision: int, lease: int = 0) -> Claim:
    """Returns the claim that a key represents. Raises ValueError if the key is invalid or not in canonical form."""
    service, _, text = key.decode(errors="replace").removeprefix(ROUTES_ROOT).partition("/")
    if not NAME.fullmatch(service):
        raise ValueError(f"{service!r} is not the name of a service")
    route = parse_route(text)
    if key != claim_key(service, route):
        raise ValueError(f"expected the key {claim_key(service, route).decode()}")
    return Claim(service, route, create_revision, lease != 0)


def rules_key(service: str, route: Route) -> bytes:
    return claim_key(service, route) + _RULES_SUFFIX


def parse_rules_key(key: bytes) -> tuple[str, Route] | None:
    """Returns the service and the route whose access rules are stored in this key, or None for any other key."""
    if not key.endswith(_RULES_SUFFIX):
        return None
    try:
        claim = parse_claim(key.removesuffix(_RULES_SUFFIX), 0)
    except ValueError:
        return None
    return claim.service, claim.route


_WIDTH = 64
_EMPTY: list[list[dict[Any, Any]]] = [[{}] * _WIDTH] * _WIDTH


class _PersistentMap[K, V]:
    """Maps keys to values other than None, in no particular order. The map is immutable, and its versions share their
    unchanged parts, so that deriving and comparing versions is cheap.

    It is a hash trie with two levels and 4,096 leaves. Changing a key copies two nodes and one leaf, which holds about
    25 keys in a map of 100,000.
    """

    def __init__(self) -> None:
        self._root: list[list[dict[K, V]]] = _EMPTY

    def get(self, key: K) -> V | None:
        code = hash(key)
        return self._root[code % _WIDTH][code // _WIDTH % _WIDTH].get(key)

    def items(self) -> Iterator[tuple[K, V]]:
        return (
            item for node in self._root if node is not _EMPTY[0] for leaf in node for item in leaf.items()
        )

    def updated(self, changes: Mapping[K, V | None]) -> _PersistentMap[K, V]:
        """Returns a version with these values. None removes a key."""
        result: _PersistentMap[K, V] = _PersistentMap()
        root = result._root = self._root.copy()
        for key, value in changes.items():
            code = hash(key)
            node, leaf = code % _WIDTH, code // _WIDTH % _WIDTH
            if root[node] is self._root[node]:
                root[node] = root[node].copy()
            if root[node][leaf] is self._root[node][leaf]:
                root[node][leaf] = root[node][leaf].copy()
            if value is None:
                root[node][leaf].pop(key, None)
            else:
                root[node][leaf][key] = value
        return result

    def differing_keys(self, other: _PersistentMap[K, V]) -> Iterator[K]:
        """Yields the keys whose values differ between two maps, without visiting the parts that the maps share."""
        for node, other_node in zip(self._root, other._root, strict=True):
            if node is not other_node:
                for leaf, other_leaf in zip(node, other_node, strict=True):
                    if leaf is not other_leaf:
                        yield from (key for key in leaf | other_leaf if leaf.get(key) != other_leaf.get(key))


class RouteChange(NamedTuple):
    """A route with its previous and its new owner. "" stands for no owner. The two are the same if the route has
    only started or ceased to be announced."""

    route: Route
    before: str
    after: str


class RouteTable:
    """The owner of every claimed route. A table is immutable, and does not depend on the order of its claims.

    `owners`, `hosts` and items() visit all routes. Code that runs for each change uses the other methods.
    """

    def __init__(self, claims: Iterable[Claim] = ()) -> None:
        claimants: dict[Route, list[str]] = {}
        announced = set()
        for claim in sorted(claims, key=lambda claim: (claim.revision, claim.service)):
            if claim.is_announced and claim.route not in claimants:
                announced.add(claim.route)
            claimants.setdefault(claim.route, []).append(claim.service)
        self.conflicts: Mapping[Route, list[str]] = {
            route: services[1:] for route, services in claimants.items() if len(services) > 1
        }
        """The services that claim a route but do not own it, in the order in which they would take it over."""
        self._owners: _PersistentMap[Route, str] = _PersistentMap()
        # Each list is in order of precedence.
        self._by_host: _PersistentMap[str, list[tuple[Route, str]]] = _PersistentMap()
        self._route_counts: _PersistentMap[str, int] = _PersistentMap()  # by owner
        self._announced: _PersistentMap[Route, bool] = _PersistentMap()
        self.stored_rules: Mapping[str, Mapping[str, RouteRules]] = {}
        """The rules that the store keeps, by service and by the route's text. The service need not claim the route.
        Derived tables share this mapping and its values until they change."""
        if claimants:
            self._derive_from(self, {route: services[0] for route, services in claimants.items()}, announced)

    def with_owners(self, owners: Mapping[Route, str], announced: Set[Route] = frozenset()) -> RouteTable:
        """Returns a table in which these routes have new owners. "" removes a route. `announced` has those of the
        routes that are announced. The table has no `conflicts`."""
        table = RouteTable()
        table._derive_from(self, owners, announced)
        table.stored_rules = self.stored_rules
        return table

    def with_rules(self, changes: Mapping[tuple[str, Route], RouteRules | None]) -> RouteTable:
        """Returns a table in which these routes of these services have other stored rules. None removes them."""
        changed = {service: dict(self.stored_rules.get(service, {})) for service, _ in changes}
        for (service, route), rules in changes.items():
            if rules is None:
                changed[service].pop(str(route), None)
            else:
                changed[service][str(route)] = rules
        table = copy.copy(self)
        table.stored_rules = {name: kept for name, kept in {**self.stored_rules, **changed}.items() if kept}
        return table

    def services_with_other_rules(self, old: RouteTable) -> list[str]:
        """Returns the services whose stored rules may differ from those in `old`."""
        before, after = old.stored_rules, self.stored_rules
        if before is after:
            return []
        return [name for name in {*before, *after} if before.get(name) is not after.get(name)]

    def _derive_from(self, base: RouteTable, owners: Mapping[Route, str], announced: Set[Route]) -> None:
        self._announced = base._announced.updated({route: route in announced or None for route in owners})
        by_host: dict[str, list[tuple[Route, str]]] = {}
        counts: dict[str, int] = {}
        for route, owner in owners.items():
            if route.host not in by_host:
                by_host[route.host] = list(base._by_host.get(route.host) or ())
            entries = by_host[route.host]
            index = bisect_left(entries, route.precedence, key=lambda entry: entry[0].precedence)
            if previous := base.owner(route):
                del entries[index]
                counts[previous] = counts.get(previous, base.route_count(previous)) - 1
            if owner:
                entries.insert(index, (route, owner))
                counts[owner] = counts.get(owner, base.route_count(owner)) + 1
        self._owners = base._owners.updated({route: owner or None for route, owner in owners.items()})
        self._by_host = base._by_host.updated({host: entries or None for host, entries in by_host.items()})
        self._route_counts = base._route_counts.updated(
            {name: count or None for name, count in counts.items()}
        )

    def changes_since(self, old: RouteTable) -> list[RouteChange]:
        """Returns the routes that differ, in no particular order. The cost is proportional to their number if this
        table descends from `old` through with_owners()."""
        if old is self:
            return []
        routes = {*self._owners.differing_keys(old._owners), *self._announced.differing_keys(old._announced)}
        return [RouteChange(route, old.owner(route), self.owner(route)) for route in routes]

    def owner(self, route: Route) -> str:
        """Returns the service that receives a route's requests, or ""."""
        return self._owners.get(route) or ""

    def is_announced(self, route: Route) -> bool:
        """Returns whether a route leads only to the instances that accept it."""
        return self._announced.get(route) is not None

    def route_count(self, service: str) -> int:
        """Returns the number of routes that a service owns."""
        return self._route_counts.get(service) or 0

    def has_host(self, host: str) -> bool:
        """Returns whether `hosts` contains a host."""
        return self._by_host.get(host) is not None

    def items(self) -> Iterator[tuple[Route, str]]:
        """Yields each route with its owner, in no particular order."""
        return self._owners.items()

    @cached_property
    def owners(self) -> Mapping[Route, str]:
        """The service that receives each route's requests, in order of precedence."""
        return dict(sorted(self.items(), key=lambda entry: entry[0].precedence))

    @property
    def hosts(self) -> list[str]:
        """The hosts of all routes, including wildcards, sorted."""
        return sorted(host for host, _ in self._by_host.items())

    def for_host(self, host: str) -> list[tuple[Route, str]]:
        """Returns the routes that apply to a normalized host, with their owners, in order of precedence. The routes of
        a matching wildcard are included."""
        label, _, parent = host.partition(".")
        wildcard = self._by_host.get(f"*.{parent}") if label not in ("", "*") else None
        return (self._by_host.get(host) or []) + (wildcard or [])

    def match(self, authority: str, path: str) -> str | None:
        """Returns the service for a request's Host header and path (without the query), or None if no route matches."""
        entry = self.match_route(authority, path)
        return None if entry is None else entry[1]

    def match_route(self, authority: str, path: str) -> tuple[Route, str] | None:
        """Returns the route that match() selects, with its owner."""
        host = request_host(authority)
        exact = self._by_host.get(host)
        # A route without a path matches every request, so most requests need no lookup of a wildcard.
        for entry in exact if exact and not exact[-1][0].path else self.for_host(host):
            if entry[0].matches_path(path):
                return entry
        return None


class StoredKey(Protocol):
    """The fields of a key-value pair that read_table() needs."""

    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...
    @property
    def create_revision(self) -> int: ...
    @property
    def lease(self) -> int: ...


def read_table(kvs: Iterable[StoredKey]) -> tuple[RouteTable, dict[bytes, str]]:
    """Builds the table from keys under ROUTES_ROOT. Also returns the invalid keys, each with the reason. Only the
    stored rules need the values."""
    claims, rules, invalid = [], {}, {}
    for kv in kvs:
        if subject := parse_rules_key(kv.key):
            rules[subject] = decode_rules(kv.value)
            continue
        try:
            claims.append(parse_claim(kv.key, kv.create_revision, kv.lease))
        except ValueError as error:
            invalid[kv.key] = str(error)
    return RouteTable(claims).with_rules(rules), invalid
