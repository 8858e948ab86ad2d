"""The kinds of xDS resources, and snapshots of them. Pure.

The version of a resource is a hash of its content. All control planes with the same instances therefore have the same
versions, and a client that reconnects after a restart of the control plane is sent only what has changed.
"""

import hashlib
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice

_TYPE = "type.googleapis.com/envoy.config."
EVERYTHING = "*"  # the name that subscribes to all resources of a kind
MAX_NAMES = 10_000  # names that a client may subscribe to, per kind and stream
JOURNAL_LENGTH = 1024  # in changes; for a client that is further behind, all resources are compared


class Kind(StrEnum):
    """The values are type URLs. The order is the one that the xDS protocol recommends for updates, so that a client
    never has a route to a cluster that it does not know yet: clusters, endpoints, listeners, routes."""

    CLUSTER = _TYPE + "cluster.v3.Cluster"
    ENDPOINTS = _TYPE + "endpoint.v3.ClusterLoadAssignment"
    LISTENER = _TYPE + "listener.v3.Listener"
    ROUTE = _TYPE + "route.v3.RouteConfiguration"

    @property
    def is_full_state(self) -> bool:
        """Whether a state-of-the-world reply of this kind lists all resources, so that a client deletes every resource
        that the reply omits. Replies of the other kinds may contain only what has changed.
        """
        return self in (Kind.CLUSTER, Kind.LISTENER)

    @property
    def label(self) -> str:
        return self.name.lower()


@dataclass(frozen=True, slots=True)
class Resource:
    name: str
    version: str
    body: bytes  # the encoded protobuf message
    is_named_only: bool = False  # sent only to clients that subscribe by name, not with EVERYTHING


def resource(name: str, body: bytes, *, is_named_only: bool = False) -> Resource:
    return Resource(name, digest(body), body, is_named_only)


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def version_of(resources: Iterable[Resource], removed: Iterable[str] = ()) -> str:
    """Returns the version of a reply that contains these resources and removals."""
    return digest(repr([*((item.name, item.version) for item in resources), *removed]).encode())


Snapshot = Mapping[Kind, Mapping[str, Resource]]  # has every kind; resources are by name


class Journal:
    """The names of the resources of one kind that have changed most recently. It saves subscriptions from comparing
    all resources."""

    def __init__(self) -> None:
        self.position = 0  # the number of changes so far
        self._names: deque[str] = deque(maxlen=JOURNAL_LENGTH)

    def add(self, name: str) -> None:
        self.position += 1
        self._names.append(name)

    def since(self, position: int) -> set[str] | None:
        """Returns the names that have changed since a position, or None if the journal no longer has them all."""
        count = self.position - position
        return set(islice(reversed(self._names), count)) if count <= len(self._names) else None


@dataclass(frozen=True, slots=True)
class Nack:
    """A client has rejected a reply."""

    kind: Kind
    # The resources that changed in the rejected reply, or () if that reply is not the latest one.
    names: tuple[str, ...]
    error: str
    pause_s: float  # time until the client gets another version of this kind


class TooManyNames(Exception):
    """A client subscribes to more than MAX_NAMES."""
