"""What each part of `kvctl up` reports about itself, for the agent and for `kvctl status`. Pure.

A part sends its details as JSON, and the supervisor passes them on unread. The reader may belong to another release
than the part, so it ignores unknown fields, and a missing field has its default.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple, Self


@dataclass(frozen=True)
class Details:
    """The base class of the records in this module."""

    def encode(self) -> str:
        """Returns the JSON text. Fields with their default value are omitted, because the text must fit into one
        datagram."""
        return json.dumps(self, default=_without_defaults)

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self:
        """Returns the record for a parsed result of encode()."""
        return cls(**{each.name: value[each.name] for each in fields(cls) if each.name in value})


def _without_defaults(details: Details) -> dict[str, object]:
    return {
        each.name: value for each in fields(details) if (value := getattr(details, each.name)) != each.default
    }


@dataclass(frozen=True)
class MemberDetails(Details):
    """The problems of a member that do not keep it from serving."""

    archive_problem: str = ""
    link_problem: str = ""


@dataclass(frozen=True)
class SnapshotDetails(Details):
    """What the agent knows about the hourly snapshots."""

    directory: str = ""  # "" if they are off
    is_chosen: bool = False  # whether the operator has named the directory
    name: str = ""  # of the latest snapshot
    current_s: float = 0.0  # the Unix time at which the store last had the content of that snapshot
    problem: str = ""  # why the last attempt has failed


@dataclass(frozen=True)
class ContainerDetails(Details):
    """What the announcer has found about one service of a container."""

    name: str
    routes: Sequence[str]
    problem: str = ""
    warnings: Sequence[str] = ()
    absence: str = ""  # why the container is gone, if that is a problem only while its site is not served
    is_gone: bool = False  # whether the container is gone for a reason that is only a warning


@dataclass(frozen=True)
class AnnouncerDetails(Details):
    """The state of the containers on the Docker announcer's host."""

    containers: Sequence[ContainerDetails] = ()  # those about which there is something to say
    ready: Mapping[str, Sequence[str]] = field(default_factory=dict)  # the routes of the others, by name
    program: str = "docker"  # the engine's command
    host: str = ""  # the host's name in its instances
    warning: str = ""  # about the engine

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self:
        containers = [ContainerDetails.from_json(each) for each in value.get("containers", ())]
        return super().from_json({**value, "containers": containers})


class RecentResponses(NamedTuple):
    """What the visitors of one service have recently got."""

    requests: int
    failed: int
    cause: str  # of the latest failure


@dataclass(frozen=True)
class ProxyDetails(Details):
    """What only the built-in proxy knows about its sites."""

    https: bool | None = None  # whether the proxy serves HTTPS; None: it has not reported yet
    # The names of the instances that can serve each route. None: the proxy does not listen yet, or has too many.
    sites: Mapping[str, Sequence[str]] | None = None
    unusable: Mapping[str, str] = field(default_factory=dict)  # why it cannot use an instance, by key
    responses: Mapping[str, RecentResponses] = field(default_factory=dict)  # by service
    boot: str = ""  # Guard.boot of the proxy's process

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self:
        responses = {name: RecentResponses(*row) for name, row in value.get("responses", {}).items()}
        return super().from_json({**value, "responses": responses})
