"""The format of the key and value that represent one instance of a service in the store.

Key:    /kvstore/services/SERVICE/INSTANCE
Value:  one JSON object, version 1:

    {"version":1,"service":"web","id":"10.0.0.5:8080","address":"10.0.0.5:8080","protocol":"http","weight":100,
     "zone":"","tags":[],"state":"ready","since":"2026-01-31T12:00:00.000Z","host":"machine-7"}

Further fields are optional. `host` is the name of the host on which the announcer runs, and `name` is the name of the
container whose labels describe the instance; `container_id` is the start of that container's ID.
`check` and `answer` are the health check that caused the current state,
and the result of that check. `held_until` is the time at which a flapping instance (one that keeps changing between
ready and failed) is checked again. `responds_late` tells whether a ready instance whose checks time out responds to a
check with a longer timeout. It is missing while that is unknown.

The optional field `routes` lists the routes that the instance's announcer claims for the service. The claims
(routes.py) decide which service gets a request, and candidates.py decides which of its instances.
An instance without `routes` serves all routes of its service, unless `listed_routes_only` is true. A record that
0.4.0 or earlier has stored lacks that field, and marks such an instance only by its `name`.

The optional object `route_options` tells proxies how to treat the instance's requests. Its fields are optional too:

    {"strip_prefix":true,"redirect_to":"shop.example","response_timeout_ms":5000,"sticky":true,"sticky_salt":"5f0c",
     "plain_http":true,"compress":true,"headers":["X-Frame-Options: DENY"],"no_password":["/webhooks","10.0.0.0/8"]}

`no_password` is here instead of in `access`, so that a proxy that does not know it still serves the instance, and asks
every visitor for the password.

The optional object `guard` lets a proxy on a container's host verify that the address still leads to that container:

    {"boot":"9c1d0e6a7b3f2a41","namespace":4026531840,"run":"41f0c2d7","interface":"veth3fa01bc","host_only":true}

Other hosts leave out a container whose guard also has "random_port":true.
Any other instance with a loopback address has only `boot` and `host_only`, if other hosts can reach the store.

A private instance has version 2 and the state "restricted", so that readers that do not enforce access rules send it no
requests. Its real state is in the object `access`. If that object has an unknown field, the state is read as UNKNOWN.

    "state":"restricted","access":{"state":"ready","allow":["10.0.0.0/8"],"passwords":["team:sha256-9f86..."]}

The optional field `allows_all` is true if an instance was announced with allow=all, so it may replace a private one.

Readers reject a known field with a wrong type or range, and ignore unknown fields. An unknown state is read as UNKNOWN,
which gets no requests. Newer versions may add fields and states, but may not change the meaning of existing ones.
`service` and `id` must be the same in the value as in the key.

Key:    /kvstore/services/SERVICE/INSTANCE/drain
Value:  {"version":1,"since":"2026-01-31T12:00:00.000Z"}

While this key exists the instance gets no new requests, whatever its state is. Routers ignore the value. For a
container, the value also has "aliases", the container's name and address, so that the drain can be undone while the
container is stopped. `kvctl services switch` writes {"version":1,"held_back":true} for a successor that must wait.
Its drain of a predecessor has the field "switched". If that is a container's ID instead of "", the drain has no lease,
and the announcer deletes it when that container is removed, or when another container gets the instance's ID.
`kvctl drain --host` adds "host", by which its --undo recognizes its own drains.

One more key per service holds its traffic split: see shares.py.
"""

import contextlib
import ipaddress
import json
import re
import socket
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum
from functools import lru_cache
from typing import Any

from kvstore.catalog.access import Access, allow_problem, exemptions_problem, passwords_problem
from kvstore.catalog.response_headers import headers_problem
from kvstore.catalog.routes import MAX_ROUTES, NAME, InvalidRoute, canonical_routes, parse_route
from kvstore.shared.addresses import parse_ip

VERSION = 1
PRIVATE_VERSION = 2  # of a value with access rules
ROOT = "/kvstore/services/"
DEFAULT_WEIGHT = 100
MAX_WEIGHT = 256  # as in HAProxy; an instance with weight 0 is ready but gets no requests
MAX_TAGS = 64
SHORT_ID_LENGTH = 12  # of a container's ID, as `docker ps` prints it
TTL_MIN_MS, TTL_MAX_MS = 500, 24 * 3600 * 1000  # of an announcement
MAX_RESPONSE_TIMEOUT_MS = 24 * 3600 * 1000
LOOPBACK = "127.0.0.1"
NO_ADDRESS = "unknown.invalid:1"  # An instance needs an address. This one never resolves (RFC 6761).
_DRAIN_SUFFIX = b"/drain"
_RESTRICTED = "restricted"
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_ROUTE_OPTIONS: dict[str, type] = {
    "strip_prefix": bool,
    "redirect_to": str,
    "response_timeout_ms": int,
    "sticky": bool,
    "sticky_salt": str,
    "plain_http": bool,
    "compress": bool,
}
_GUARD: dict[str, type] = {
    "boot": str,
    "namespace": int,
    "run": str,
    "interface": str,
    "host_only": bool,
    "random_port": bool,
}
_TYPE_DESCRIPTIONS = {int: "a number", str: "text", bool: "true or false", dict: "a JSON object"}

_LINK_LOCAL = re.compile(r"fe[89ab][0-9a-f]:|.*%", re.IGNORECASE)  # fe80::/10, or with an interface
_HOST_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)")
_JSON = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)


class InvalidInstance(ValueError):
    """A field of an instance is invalid. `field` is its name, and `reason` says what is wrong with the value."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(f"{field}: {reason}")
        self.field = field
        self.reason = reason


class State(StrEnum):
    STARTING = "starting"
    READY = "ready"
    DRAINING = "draining"
    FAILED = "failed"
    STOPPING = "stopping"  # stored just before the withdrawal of a ready container that was told to stop
    UNKNOWN = "unknown"  # a state that a newer version has written


_READY = State.READY  # Looking up an enum member is slow, and routers test every instance.


@dataclass(frozen=True, slots=True)
class Guard:
    """The circumstances under which a container's address is valid. system/address_guard.py verifies them."""

    boot: str = ""  # identifies the running kernel of the announcer's host
    namespace: int = 0  # the inode of the announcer's network namespace
    run: str = ""  # identifies the run of `kvctl up`; "" for any other announcer
    interface: str = ""  # the host's end of the container's veth pair; "" if it is unknown
    host_only: bool = False  # whether the address is meaningless on other hosts
    random_port: bool = False  # whether `host_only` is set because the engine chose the port at random


@dataclass(frozen=True, slots=True)
class Instance:
    """One announced instance of a service, with its address, weight and state."""

    service: str
    id: str  # unique within the service
    address: str  # HOST:PORT at which clients reach it
    protocol: str = "http"
    weight: int = DEFAULT_WEIGHT  # 0 to MAX_WEIGHT
    zone: str = ""
    tags: tuple[str, ...] = ()
    state: State = State.READY
    since_ms: int = 0  # when this state began, in milliseconds of Unix time; STOPPING keeps the time of READY
    host: str = ""  # the name of the host on which the announcer runs
    check: str = ""  # the health check that caused the current state
    answer: str = ""  # the result of that check; programs compare some texts (reference/interfaces.md)
    held_until_ms: int = 0  # in milliseconds of Unix time; 0 unless the instance is flapping
    name: str = ""  # the container's name; "" unless the instance was announced from container labels
    routes: tuple[str, ...] = ()  # as returned by check_routes()
    strip_prefix: bool = False  # whether proxies remove the route's path from a request's path
    redirect_to: str = ""  # the host to which proxies redirect requests for the service's other hosts
    response_timeout_ms: int = 0  # 0: the proxy's default
    sticky: bool = False  # whether a cookie keeps a client on this instance
    sticky_salt: str = ""  # a salt for the cookie's hash, so that clients cannot derive the instance's ID
    guard: Guard | None = None  # None unless the instance is a container, or has a loopback address
    plain_http: bool = False  # whether the service's hosts are served over HTTP, without a certificate
    listed_routes_only: bool = False  # whether the instance serves no route if it lists none
    responds_late: bool | None = None  # whether a slow instance responds after the timeout; None: unknown
    container_id: str = ""  # the first SHORT_ID_LENGTH digits, if the announcer knows them
    access: Access | None = None  # None: the instance is public
    allows_all: bool = False  # whether the instance deliberately has no address list
    headers: tuple[str, ...] = ()  # "Name: value" of each header that proxies add to responses
    compress: bool = False  # whether proxies compress text responses

    @property
    def serves_all_routes(self) -> bool:
        """Whether the instance leaves the choice of routes to the other instances of its service."""
        return not self.routes and not self.listed_routes_only

    @property
    def has_route_options(self) -> bool:
        return bool(
            self.strip_prefix
            or self.redirect_to
            or self.response_timeout_ms
            or self.sticky
            or self.plain_http
            or self.access
            or self.headers
            or self.compress
        )

    @property
    def key(self) -> bytes:
        return prefix(self.service) + self.id.encode()

    @property
    def is_ready(self) -> bool:
        return self.state is _READY

    @property
    def is_usable(self) -> bool:
        """Whether the instance can take new requests. A traffic split may still give it none: see has_share()."""
        return self.state is _READY and self.weight > 0

    @property
    def is_https(self) -> bool:
        return self.protocol.lower() == "https"

    @property
    def is_http2(self) -> bool:
        """Whether the instance's protocol is HTTP/2 without TLS."""
        return self.protocol.lower() in ("h2c", "h2", "http2", "grpc")

    @property
    def is_serving(self) -> bool:
        """Whether the instance receives requests or is finishing requests in progress."""
        return self.state in (State.READY, State.DRAINING)


@lru_cache(maxsize=1024)  # called for the key of every instance
def prefix(service: str) -> bytes:
    """Returns the key prefix of all instances of the service."""
    return f"{ROOT}{check_name('service', service)}/".encode()


def service_from_key(key: bytes) -> str:
    """Returns the service to which a key under ROOT belongs. The name is not validated."""
    return key[len(ROOT) :].partition(b"/")[0].decode(errors="replace")


def id_from_key(key: bytes) -> str:
    return key.rpartition(b"/")[2].decode(errors="replace")


def drain_key(key: bytes) -> bytes:
    """Returns the key that drains the instance with this key."""
    return key + _DRAIN_SUFFIX


def drained_key(key: bytes) -> bytes | None:
    """Returns the instance's key for a drain key, or None for any other key. Instance names contain no slash."""
    return (
        key.removesuffix(_DRAIN_SUFFIX)
        if key.endswith(_DRAIN_SUFFIX) and key.count(b"/") > ROOT.count("/") + 1
        else None
    )


def drain_value(
    now_ms: int, aliases: Sequence[str] = (), host: str = "", *, switched: str | None = None
) -> bytes:
    """Returns the value of a drain key. `aliases` are the name and address of the instance's container, and `host` is
    set if the instance is drained with its host."""
    fields = {"version": VERSION, "since": format_time(now_ms), "aliases": aliases, "host": host}
    fields = {name: value for name, value in fields.items() if value}
    return _JSON.encode(fields if switched is None else fields | {"switched": switched}).encode()


def switched_container(value: bytes) -> str | None:
    """Returns the field "switched" of a drain's value, or None if no switch has written the drain."""
    try:
        return str(json.loads(value)["switched"])
    except ValueError, LookupError, TypeError, RecursionError:  # Other tools may store any value.
        return None


def default_id(address: str) -> str:
    """Derives an ID from the address, so that a new announcement of the same address replaces the old one."""
    name = re.sub(r"[^A-Za-z0-9._:-]", "", address)
    return f"v6:{name}" if address.startswith("[") else name


def check_name(field: str, name: str) -> str:
    """Returns the name if it is valid. Otherwise raises InvalidInstance for `field`."""
    if not NAME.fullmatch(name):
        raise InvalidInstance(
            field,
            f"{name!r} is not a name: a letter or digit, then up to 127 letters, digits, '.', '_', ':' or '-'",
        )
    return name


@lru_cache(maxsize=4096)  # called at every stage between announcing and routing
def split_address(address: str) -> tuple[str, int]:
    """Splits "10.0.0.5:8080" into ("10.0.0.5", 8080). An IPv6 host is returned without brackets. Raises
    InvalidInstance."""
    if "://" in address:
        raise InvalidInstance("address", f"{address!r} is not HOST:PORT: omit the scheme and any path")
    host, colon, port = address.rpartition(":")
    if not colon or not host or address.endswith("]"):
        raise InvalidInstance("address", f"{address!r} is not HOST:PORT")
    if not (port.isascii() and port.isdigit()) or not 1 <= int(port) <= 65535:
        raise InvalidInstance("address", f"{address!r}: {port!r} is not a port from 1 to 65535")
    if host.startswith("[") and host.endswith("]"):
        return _check_ip(address, host[1:-1]), int(port)
    if ":" in host:
        raise InvalidInstance("address", f"{address!r}: write an IPv6 address in brackets, [::1]:8080")
    if re.fullmatch(r"[0-9.]+", host):
        return _check_ip(address, host), int(port)
    if len(host) > 253 or not all(
        _HOST_LABEL.fullmatch(label) for label in host.removesuffix(".").split(".")
    ):
        raise InvalidInstance("address", f"{address!r}: {host!r} is not a host name")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """The reverse of split_address()."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Returns whether `host` is a loopback address or localhost. An IPv6 address may be in brackets."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def may_be_same_address(first: str, second: str) -> bool:
    """Returns whether two addresses that one host has announced lead to the same server, in whatever spelling. :PORT
    stands for any address of that host, and localhost for 127.0.0.1."""
    (host, _, port), (other_host, _, other_port) = first.rpartition(":"), second.rpartition(":")
    hosts = {
        parse_ip(LOOPBACK if one.lower() == "localhost" else one) or one.lower() for one in (host, other_host)
    }
    return int(port) == int(other_port) and (len(hosts) == 1 or "" in hosts)


def is_only_for_other_host(instance: Instance, boot: str) -> bool:
    """Returns whether an instance has a loopback address or a randomly chosen port on another host. Routers leave such
    an instance out. `boot` is the Guard.boot of this host, or "" if it is unknown."""
    # Only the kernel identifies a host. Its containers have other host names and network namespaces, and a router
    # in a container may configure a proxy outside.
    if instance.guard is None or not boot or instance.guard.boot in ("", boot):
        return False
    return instance.guard.random_port or is_loopback(split_address(instance.address)[0])


def at_host(instance: Instance, host: str = LOOPBACK) -> Instance:
    """Completes an address of the form :PORT with `host`, and updates an ID that was derived from the address. An IPv6
    `host` must be in brackets."""
    if not instance.address.startswith(":"):
        return instance
    address = host + instance.address
    has_custom_id = instance.id != default_id(instance.address)
    return replace(instance, address=address, id=instance.id if has_custom_id else default_id(address))


def _check_ip(address: str, text: str) -> str:
    try:
        ip = socket.inet_pton(socket.AF_INET6 if ":" in text else socket.AF_INET, text.partition("%")[0])
    except OSError, ValueError:
        raise InvalidInstance("address", f"{address!r}: {text!r} is not an IP address") from None
    is_multicast = ip[0] == 0xFF if len(ip) == 16 else 0xE0 <= ip[0] < 0xF0  # ff00::/8 or 224.0.0.0/4
    # The unspecified address (all zeros) and the broadcast address are rejected too.
    if is_multicast or not any(ip) or ip == b"\xff\xff\xff\xff":
        raise InvalidInstance("address", f"{address!r}: clients cannot connect to {text}")
    return text


def check(instance: Instance) -> Instance:
    """Returns the instance. Raises InvalidInstance if a field is not allowed."""
    check_name("service", instance.service)
    check_name("id", instance.id)
    if _LINK_LOCAL.match(split_address(instance.address)[0]):
        raise InvalidInstance(
            "address",
            f"{instance.address!r}: other machines cannot use a link-local address; announce another "
            "one, or a host name",
        )
    check_name("protocol", instance.protocol)
    if not 0 <= instance.weight <= MAX_WEIGHT:
        raise InvalidInstance("weight", f"{instance.weight} is not from 0 to {MAX_WEIGHT}")
    if len(instance.tags) > MAX_TAGS:
        raise InvalidInstance("tags", f"{len(instance.tags)} tags, at most {MAX_TAGS} are kept")
    if (
        instance.redirect_to
        and check_redirect_host("redirect_to", instance.redirect_to) != instance.redirect_to
    ):
        raise InvalidInstance(
            "redirect_to", f"{instance.redirect_to!r} has uppercase letters or a final . or /"
        )
    if not 0 <= instance.response_timeout_ms <= MAX_RESPONSE_TIMEOUT_MS:
        raise InvalidInstance(
            "response_timeout_ms",
            f"{instance.response_timeout_ms} is not from 0 to {MAX_RESPONSE_TIMEOUT_MS}",
        )
    if access := instance.access:
        if problem := allow_problem(access.allow) or passwords_problem(access.passwords):
            raise InvalidInstance("access", problem)
        if not (access.allow or access.passwords):
            raise InvalidInstance("access", "there is no rule")
        if problem := exemptions_problem(access.no_password):
            raise InvalidInstance("no_password", problem)
    if instance.headers and (problem := headers_problem(instance.headers)):
        raise InvalidInstance("headers", problem)
    return instance


def check_redirect_host(field: str, text: str) -> str:
    """Returns the canonical form of a redirect's target. Raises InvalidInstance for `field`."""
    with contextlib.suppress(InvalidRoute):
        route = parse_route(text)
        if not route.path and not route.is_wildcard:
            return route.host
    raise InvalidInstance(
        field, f"{text!r} is not a host name such as shop.example, without a scheme, port, path or wildcard"
    )


def check_routes(routes: Iterable[str], field: str = "routes") -> tuple[str, ...]:
    """Returns the routes in canonical form and without duplicates. Raises InvalidInstance for `field`."""
    try:
        canonical = canonical_routes(routes)
    except InvalidRoute as error:
        raise InvalidInstance(field, str(error)) from None
    if len(canonical) > MAX_ROUTES:
        raise InvalidInstance(field, f"{len(canonical)} routes were given, but the limit is {MAX_ROUTES}")
    return canonical


def encode(instance: Instance) -> bytes:
    """Returns the instance's value in the store. Raises InvalidInstance."""
    check(instance)
    fields = {
        "version": VERSION,
        "service": instance.service,
        "id": instance.id,
        "address": instance.address,
        "protocol": instance.protocol,
        "weight": instance.weight,
        "zone": instance.zone,
        "tags": list(instance.tags),
        "state": instance.state.value,
        "since": format_time(instance.since_ms),
    }
    fields |= {
        name: text
        for name in ("host", "name", "container_id", "check", "answer")
        if (text := getattr(instance, name))
    }
    if instance.routes:
        fields["routes"] = check_routes(instance.routes)
    if instance.listed_routes_only or instance.name:
        fields["listed_routes_only"] = instance.listed_routes_only
    options = {name: value for name in (*_ROUTE_OPTIONS, "headers") if (value := getattr(instance, name))}
    if instance.access and instance.access.no_password:
        options["no_password"] = instance.access.no_password
    if options:
        fields["route_options"] = options
    if access := instance.access:
        rules = {"state": instance.state.value, "allow": access.allow, "passwords": access.passwords}
        fields |= {"version": PRIVATE_VERSION, "state": _RESTRICTED, "access": rules}
    if instance.allows_all:
        fields["allows_all"] = True
    if instance.guard is not None:
        fields["guard"] = {name: value for name in _GUARD if (value := getattr(instance.guard, name))}
    if instance.held_until_ms:
        fields["held_until"] = format_time(instance.held_until_ms)
    if instance.responds_late is not None:
        fields["responds_late"] = instance.responds_late
    return _JSON.encode(fields).encode()


def decode(key: bytes, value: bytes) -> Instance:
    """Returns the instance with this key and value. Raises InvalidInstance if the value is invalid."""
    try:
        fields = json.loads(value)
    except ValueError, RecursionError:
        raise InvalidInstance("value", "not JSON") from None
    if not isinstance(fields, dict):
        raise InvalidInstance("value", "not a JSON object")
    if _field(fields, "version", int, None) < 1:
        raise InvalidInstance("version", "not a positive number")
    options = _field(fields, "route_options", dict, {})
    state, access = _state_and_access(fields, options)
    instance = check(
        Instance(
            service=_field(fields, "service", str, None),
            id=_field(fields, "id", str, None),
            address=_field(fields, "address", str, None),
            protocol=_field(fields, "protocol", str, "http"),
            weight=_field(fields, "weight", int, DEFAULT_WEIGHT),
            zone=_field(fields, "zone", str, ""),
            tags=_strings(fields, "tags"),
            state=state,
            access=access,
            headers=_strings(options, "headers") if options else (),
            allows_all=_field(fields, "allows_all", bool, False),
            since_ms=_parse_time(fields, "since"),
            host=_field(fields, "host", str, ""),
            check=_field(fields, "check", str, ""),
            answer=_field(fields, "answer", str, ""),
            held_until_ms=_parse_time(fields, "held_until"),
            responds_late=_field(fields, "responds_late", bool, None) if "responds_late" in fields else None,
            name=_field(fields, "name", str, ""),
            container_id=_field(fields, "container_id", str, ""),
            routes=_strings(fields, "routes"),
            listed_routes_only=_field(fields, "listed_routes_only", bool, bool(fields.get("name"))),
            guard=_guard(_field(fields, "guard", dict, None)) if "guard" in fields else None,
            **{
                name: _field(options, name, _ROUTE_OPTIONS[name], None)
                for name in options
                if name in _ROUTE_OPTIONS
            },
        )
    )
    if instance.key != key:
        raise InvalidInstance("id", f"the value says {instance.key!r}, the key is {key!r}")
    return instance


def example_for(key: bytes) -> tuple[str, str]:
    """Returns a valid key and a value with all required fields. The key is the given one, if that is valid."""
    service, _, name = key.decode(errors="replace").removeprefix(ROOT).partition("/")
    service = service if NAME.fullmatch(service) else "web"
    name = name if NAME.fullmatch(name) else "one"
    fields = {"version": VERSION, "service": service, "id": name, "address": f"{LOOPBACK}:9001"}
    return f"{ROOT}{service}/{name}", _JSON.encode(fields)


def _field(fields: dict[str, Any], name: str, kind: type, default: Any) -> Any:
    """Returns a field after checking its type. A `default` of None makes the field required."""
    value = fields.get(name, default)
    if value is None:
        raise InvalidInstance(name, "missing")
    if type(value) is not kind:
        raise InvalidInstance(name, f"{value!r} is not {_TYPE_DESCRIPTIONS[kind]}")
    return _encodable(name, value) if isinstance(value, str) else value


def _encodable(name: str, text: str) -> str:
    """JSON can hold half of a surrogate pair, which would make the output for all services impossible to encode."""
    if not text.isascii() and _SURROGATE.search(text):
        raise InvalidInstance(name, f"{text!r} is not valid Unicode")
    return text


def _guard(fields: dict[str, Any]) -> Guard:
    return Guard(**{name: _field(fields, name, kind, kind()) for name, kind in _GUARD.items()})


def _strings(fields: dict[str, Any], name: str) -> tuple[str, ...]:
    values = fields.get(name, [])
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise InvalidInstance(name, "not a list of strings")
    return tuple([_encodable(name, value) for value in values])


def _state_and_access(fields: dict[str, Any], options: dict[str, Any]) -> tuple[State, Access | None]:
    state = _field(fields, "state", str, State.READY.value)
    if "access" not in fields:
        return _state(state), None
    if state != _RESTRICTED:
        raise InvalidInstance("state", f"must be {_RESTRICTED}, because there are access rules")
    rules = _field(fields, "access", dict, None)
    if rules.keys() - {"state", "allow", "passwords"}:
        return State.UNKNOWN, None
    access = Access(_strings(rules, "allow"), _strings(rules, "passwords"), _strings(options, "no_password"))
    return _state(_field(rules, "state", str, None)), access


def _state(text: str) -> State:
    try:
        return State(text)
    except ValueError:
        return State.UNKNOWN


def format_time(milliseconds: int) -> str:
    seconds, rest = divmod(milliseconds, 1000)
    return time.strftime(f"%Y-%m-%dT%H:%M:%S.{rest:03d}Z", time.gmtime(seconds))


def _parse_time(fields: dict[str, Any], name: str) -> int:
    text = _field(fields, name, str, "")
    if not text:
        return 0
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidInstance(name, f"{text!r} is not a time in RFC 3339") from None
    if moment.tzinfo is None:
        raise InvalidInstance(name, f"{text!r} has no time zone")
    return round(moment.timestamp() * 1000)
