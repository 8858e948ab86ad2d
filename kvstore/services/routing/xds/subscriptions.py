"""A client's subscription to one kind of resources, in both variants of the protocol, and what it was sent. Pure.

The rules come from Envoy's documentation, "xDS REST and gRPC protocol":

- A client subscribes to all clusters or listeners by naming none in its first request, or by naming "*".
- A client that rejects a reply keeps its earlier resources. The rejected version is not sent again, and a new version
  is sent only after a pause.

State of the world (StreamAggregatedResources): each request lists all subscribed names, and is answered if the names
have changed. A reply with clusters or listeners contains every such resource that the client should have. A reply of
another kind contains only the changed resources and does not report deletions.

Incremental (DeltaAggregatedResources): requests add and remove single names. The first request also lists the resources
that the client has from an earlier stream. Each subscribed name is answered, even if the client had subscribed to it
before. Replies contain the resources that have changed, and the names of the resources that do not exist.

One rule deviates from the protocol. A request with an outdated nonce should be ignored, but here its names are applied.
The reason is that a client may drop a name and subscribe to it again while a reply is in flight. That client has
forgotten the resource, and no later request would reveal this.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from envoy.service.discovery.v3 import discovery_pb2
from google.protobuf import any_pb2

from kvstore.services.routing.xds.kinds import (
    EVERYTHING,
    MAX_NAMES,
    Journal,
    Kind,
    Resource,
    TooManyNames,
    version_of,
)
from kvstore.shared.backoff import delay_s

FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 30.0
ABSENT = ""  # the version of a resource that does not exist


@dataclass(slots=True)
class PushBackoff:
    """Pauses between updates for a client that rejects them. A rejected version is never sent again. A new version is
    sent after a pause, which doubles with each rejection in a row. Otherwise a client could be sent many updates per
    second, and reject them all."""

    until: float = 0.0  # when the next update may be sent; 0 means immediately
    _rejections: int = 0

    def rejected(self, now: float) -> float:
        """Starts a pause, and returns its length in seconds."""
        pause_s = delay_s(FIRST_PAUSE_S, MAX_PAUSE_S, self._rejections)
        self._rejections, self.until = self._rejections + 1, now + pause_s
        return pause_s

    def accepted(self) -> None:
        self._rejections, self.until = 0, 0.0

    def allows(self, now: float) -> bool:
        return now >= self.until


@dataclass(slots=True)
class Subscription(ABC):
    """A client's subscription to one kind of resources, with the logic common to both protocol variants."""

    LABEL: ClassVar[str]  # the variant's name in the log
    METHOD: ClassVar[str]  # the gRPC method name
    REQUEST: ClassVar[Any]  # the request message type

    kind: Kind
    names: set[str] = field(default_factory=set)  # subscribed by name
    is_wildcard: bool = False  # subscribed to all resources
    sent: dict[str, str] = field(default_factory=dict)  # name -> version that the client has, or ABSENT
    requested: set[str] = field(default_factory=set)  # names to send immediately, even during a pause
    is_reply_due: bool = False  # a request must be answered, even if nothing has changed
    nonce: str = ""  # the nonce of the last reply
    changed: Sequence[str] = ()  # names that the last reply added, changed or removed
    held_until: float | None = None  # when a held-back update may be sent; None: there is none
    backoff: PushBackoff = field(default_factory=PushBackoff)
    position: int | None = None  # the journal's position at the last comparison; None: compare all resources

    def begin(self, request: Any) -> None:
        """Applies the first request. Raises TooManyNames."""
        self.change(request)

    @abstractmethod
    def change(self, request: Any) -> None:
        """Applies a later request. Raises TooManyNames."""

    @abstractmethod
    def make_reply(self, changed: Sequence[Resource], gone: Sequence[str], wanted: Sequence[Resource]) -> Any:
        """Returns a reply without a nonce, or None if there is nothing to send. `wanted` holds all resources that the
        client should have."""

    def wants(self, name: str) -> bool:
        return self.is_wildcard or name in self.names

    def subscribe(self, added: set[str], removed: set[str], *, is_wildcard: bool) -> None:
        """Adds and removes subscribed names. Raises TooManyNames."""
        if not added and not removed and is_wildcard == self.is_wildcard:
            return
        self.is_wildcard, self.position = is_wildcard, None
        self.names = (self.names | added) - removed
        if len(self.names) > MAX_NAMES:
            raise TooManyNames
        self.requested = {name for name in self.requested | added | removed if self.wants(name)}
        forgotten_names = added | removed
        self.sent = {
            name: version
            for name, version in self.sent.items()
            if self.wants(name) and name not in forgotten_names
        }

    def send_again(self, names: Iterable[str]) -> None:
        """Makes the next reply include these names, if the client subscribes to them, even if they have not
        changed."""
        for name in self.names.intersection(names):
            self.sent.pop(name, None)
            self.requested.add(name)

    def next_reply(self, resources: Mapping[str, Resource], journal: Journal | None, now: float) -> Any:
        """Returns the reply to send now, without a nonce, and records it as sent. Returns None if no reply is due."""
        candidate_names = self._possibly_changed_names(journal) if journal else None
        if candidate_names is not None and not (candidate_names and self.kind.is_full_state):
            return self._partial_reply(resources, candidate_names & self.names)
        wanted = dict.fromkeys(self.sent.keys() | self.requested, ABSENT)  # name -> version
        wanted |= {name: resources[name].version if name in resources else ABSENT for name in self.names}
        if self.is_wildcard:
            wanted |= {
                name: resource.version for name, resource in resources.items() if not resource.is_named_only
            }
        changed = {name for name, version in wanted.items() if self.sent.get(name) != version}
        self.held_until = None
        if changed - self.requested and not self.backoff.allows(now) and not self.answers_with_all:
            self.held_until = self.backoff.until
            changed &= self.requested
        if not changed and not self.is_reply_due:
            return None
        self.sent |= {name: wanted[name] for name in changed}
        self.sent = {
            name: version for name, version in self.sent.items() if version != ABSENT or name in self.names
        }
        self.requested, self.is_reply_due = set(), False
        existing_resources = [resources[name] for name in sorted(wanted) if wanted[name] != ABSENT]
        absent_names = [name for name in sorted(changed) if wanted[name] == ABSENT]
        return self.make_reply(
            [resource for resource in existing_resources if resource.name in changed],
            absent_names,
            existing_resources,
        )

    def _possibly_changed_names(self, journal: Journal) -> set[str] | None:
        """Returns the only names that can differ from what was sent, or None if all names must be compared."""
        position, self.position = self.position, journal.position
        if position is None or self.requested or self.is_reply_due or self.backoff.until or self.held_until:
            return None
        return journal.since(position)

    def _partial_reply(self, resources: Mapping[str, Resource], names: set[str]) -> Any:
        """Like next_reply(), but compares only these names. The reply must not be one that lists all resources."""
        versions = {name: resources[name].version if name in resources else ABSENT for name in sorted(names)}
        versions = {name: version for name, version in versions.items() if self.sent.get(name) != version}
        if not versions:
            return None
        self.sent |= versions
        changed = [resources[name] for name, version in versions.items() if version != ABSENT]
        return self.make_reply(changed, [name for name in versions if versions[name] == ABSENT], changed)

    @property
    def answers_with_all(self) -> bool:
        """Whether the next reply must contain all resources. A backoff pause does not delay such a reply."""
        return False


@dataclass(slots=True)
class SotwSubscription(Subscription):
    LABEL = "state of the world"
    METHOD = "StreamAggregatedResources"
    REQUEST = discovery_pb2.DiscoveryRequest

    has_named: bool = False  # the client has subscribed to a name at least once

    def change(self, request: Any) -> None:
        names = set(request.resource_names)
        self.has_named = self.has_named or bool(names)
        is_wildcard = self.kind.is_full_state and (EVERYTHING in names or not self.has_named)
        names.discard(EVERYTHING)
        if (is_wildcard, names) != (self.is_wildcard, self.names):
            self.is_reply_due = self.kind.is_full_state and (is_wildcard or bool(names))
        self.subscribe(names - self.names, self.names - names, is_wildcard=is_wildcard)

    @property
    def answers_with_all(self) -> bool:
        return self.is_reply_due

    def make_reply(self, changed: Sequence[Resource], gone: Sequence[str], wanted: Sequence[Resource]) -> Any:
        if not self.kind.is_full_state:
            if not changed:
                return None
            wanted, gone = changed, ()
        self.changed = [*(resource.name for resource in changed), *gone]
        return discovery_pb2.DiscoveryResponse(
            type_url=self.kind,
            version_info=version_of(wanted),
            resources=[any_pb2.Any(type_url=self.kind, value=resource.body) for resource in wanted],
        )


@dataclass(slots=True)
class DeltaSubscription(Subscription):
    LABEL = "incremental"
    METHOD = "DeltaAggregatedResources"
    REQUEST = discovery_pb2.DeltaDiscoveryRequest

    def begin(self, request: Any) -> None:
        self.is_wildcard = self.is_reply_due = (
            self.kind.is_full_state and not request.resource_names_subscribe
        )
        self.change(request)
        client_versions = request.initial_resource_versions
        self.sent = {name: version for name, version in client_versions.items() if self.wants(name)}

    def change(self, request: Any) -> None:
        added, removed = set(request.resource_names_subscribe), set(request.resource_names_unsubscribe)
        is_wildcard = self.is_wildcard
        if EVERYTHING in added and self.kind.is_full_state:
            is_wildcard = self.is_reply_due = True
        is_wildcard = is_wildcard and EVERYTHING not in removed
        self.subscribe(added - {EVERYTHING}, removed - {EVERYTHING}, is_wildcard=is_wildcard)

    def make_reply(self, changed: Sequence[Resource], gone: Sequence[str], wanted: Sequence[Resource]) -> Any:
        self.changed = [*(resource.name for resource in changed), *gone]
        reply = discovery_pb2.DeltaDiscoveryResponse(
            type_url=self.kind, system_version_info=version_of(changed, gone), removed_resources=gone
        )
        for resource in changed:
            entry = reply.resources.add(name=resource.name, version=resource.version)
            entry.resource.type_url, entry.resource.value = self.kind, resource.body
        return reply
