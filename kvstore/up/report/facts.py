"""The input of the report: what the supervisor and the store have said. Pure."""

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Self

from kvstore.catalog.crash_notes import Crash
from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import InvalidRoute, Route, RouteTable, parse_route
from kvstore.catalog.shares import TrafficSplit
from kvstore.pb.etcdserverpb_pb2 import KvstoreMemberBehind
from kvstore.services.certificates.records import Records
from kvstore.shared.part_details import AnnouncerDetails, ProxyDetails, SnapshotDetails
from kvstore.up.decisions import ANNOUNCER, MEMBER, PROXY


@dataclass(frozen=True)
class Part:
    """The supervisor's report on one part (up/status.py)."""

    name: str
    state: str = "ready"
    problem: str = ""
    restarts: int = 0
    details: Mapping[str, Any] = field(default_factory=dict)  # Facts decodes them.

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self:
        return cls(value["name"], value["state"], value["problem"], value["restarts"], value["details"])


@dataclass
class Facts:
    """What the supervisor and the store have reported. `problems` and `warnings` say what could not be read."""

    parts: list[Part] = field(default_factory=list)
    host: str = ""  # the system's name of this host, which processes are announced with
    is_stopped: bool = False  # whether this host has a `kvctl up` that does not run, or not yet
    routes: RouteTable | None = None
    instances: list[Instance] = field(default_factory=list)
    splits: dict[str, TrafficSplit] = field(default_factory=dict)  # by service
    crashes: dict[bytes, Crash] = field(default_factory=dict)  # by the key of the claim that has the note
    boot: str = ""  # Guard.boot of this host
    # The keys of the instances whose address this host must not use.
    stale_keys: set[bytes] = field(default_factory=set)
    unreadable_services: set[str] = field(default_factory=set)
    certificates: Records | None = None
    is_outdated: bool = False  # whether the store has failed to confirm that the data above is current
    alarms: set[str] = field(default_factory=set)  # the kinds of the active ones
    held_count: int = 0  # the instances that the store keeps beyond their TTL
    members_behind: Sequence[KvstoreMemberBehind] = ()
    # The error of each endpoint that the user has named and that is down.
    down_endpoints: dict[str, str] = field(default_factory=dict)
    absent_hosts: Sequence[str] = ()
    snapshots: SnapshotDetails | None = None
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def part(self, name: str) -> Part | None:
        return next((part for part in self.parts if part.name == name), None)

    def has_problem(self, name: str) -> bool:
        """Returns whether this host has the part, and the part reports a problem."""
        return (part := self.part(name)) is not None and bool(part.problem)

    @cached_property
    def announcer(self) -> AnnouncerDetails:
        return AnnouncerDetails.from_json(part.details if (part := self.part(ANNOUNCER)) else {})

    @cached_property
    def proxy(self) -> ProxyDetails:
        return ProxyDetails.from_json(part.details if (part := self.part(PROXY)) else {})

    @property
    def is_store_working(self) -> bool:
        """Whether the store can be read, and can be expected to have the latest changes of this host."""
        has_failing_part = self.has_problem(MEMBER) or self.has_problem(ANNOUNCER)
        return not (self.is_outdated or self.alarms or has_failing_part)

    @property
    def container_host(self) -> str:
        """The name that this host's containers are announced with, which `kvctl up --name` can change."""
        return self.announcer.host or self.host

    def is_local(self, instance: Instance) -> bool:
        return instance.host in ("", self.host, self.container_host)

    @cached_property
    def _has_other_hosts(self) -> bool:
        return not all(map(self.is_local, self.instances))

    def name(self, name: str, host: str) -> str:
        """Returns how the report names an instance or a container. The host is omitted if all instances are here."""
        return f"{name} on {host}" if host and self._has_other_hosts else name

    def name_of(self, instance: Instance) -> str:
        return self.name(instance.name or instance.id, instance.host)

    @property
    def is_proxy_down(self) -> bool:
        proxy = self.part(PROXY)
        return self.is_stopped or (proxy is not None and proxy.state not in ("ready", "failing"))


def valid_routes(routes: Iterable[str]) -> Iterator[Route]:
    """Parses routes, and skips the invalid ones, because any client may have written an instance."""
    for text in routes:
        with contextlib.suppress(InvalidRoute):
            yield parse_route(text)
