"""Derives the roles and the hosts of a project's services from Compose's model. Pure."""

import copy
import graphlib
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Self

from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.readiness.docker.labels import label_name, service_prefixes

LOCAL = "local"
"""The name of the host whose engine `docker` uses by default."""
_DESTINATION = re.compile(r"(?:\w[\w.-]*@)?(?P<host>\w[\w.-]*|\[[0-9A-Fa-f:]+\])(?::\d+)?", re.ASCII)


class Role(StrEnum):
    """How a service is deployed."""

    REPLICA = "replica"  # The new version starts alongside the old one, and gets the visitors in one switch.
    MIGRATION = "migration"  # It runs once, on one host.
    DEPENDENCY = "dependency"  # It is started if it is missing, and never recreated.
    WORKER = "worker"  # Compose replaces it if it has changed.


@dataclass(frozen=True)
class Placement:
    """A project's name, and the SSH destinations of its services."""

    project: str
    default: tuple[str, ...] = (LOCAL,)
    by_service: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @classmethod
    def from_model(cls, model: Mapping[str, Any]) -> Self:
        """Reads the fields x-hosts. Raises DeployFailed."""
        services = model.get("services") or {}
        own = {name: _destinations(one["x-hosts"]) for name, one in services.items() if "x-hosts" in one}
        return cls(model["name"], _destinations(model.get("x-hosts", [LOCAL])), own)

    @property
    def hosts(self) -> list[str]:
        return list(
            dict.fromkeys(host for hosts in (self.default, *self.by_service.values()) for host in hosts)
        )

    def hosts_of(self, service: str) -> tuple[str, ...]:
        return self.by_service.get(service, self.default)

    def find(self, word: str) -> str:
        """Returns the host that has this destination, or this name or address in it. Raises DeployFailed."""
        parts = {host: _DESTINATION.fullmatch(host) for host in self.hosts}
        found = [host for host, match in parts.items() if match and word in (host, match["host"])]
        if len(found) != 1:
            raise DeployFailed(f'"{word}" does not identify a host: expected one of {", ".join(self.hosts)}')
        return found[0]


def _destinations(value: object) -> tuple[str, ...]:
    if not (isinstance(value, list) and value and all(_DESTINATION.fullmatch(str(one)) for one in value)):
        raise DeployFailed(f"invalid x-hosts {value!r}: expected SSH destinations, such as [root@10.0.0.1]")
    return tuple(dict.fromkeys(map(str, value)))


@dataclass(frozen=True)
class Release:
    """One host's part of a release. `model` has all services, as Compose has rendered them for that host."""

    model: Mapping[str, Any]
    local: tuple[str, ...]  # the services that run on this host
    image_ids: Mapping[str, str] = field(default_factory=dict)  # by the names of their images

    @property
    def services(self) -> Mapping[str, Any]:
        services: Mapping[str, Any] = self.model.get("services") or {}
        return services

    def labels(self, service: str) -> dict[str, str]:
        """Returns the labels as a container gets them. Compose's output has each dollar sign twice."""
        labels = self.services[service].get("labels") or {}
        return {name: value.replace("$$", "$") for name, value in labels.items()}

    def role(self, service: str) -> Role:
        if service_prefixes(self.labels(service)):
            return Role.REPLICA
        awaited = [one.get("depends_on", {}).get(service) for one in self.services.values()]
        conditions = {how["condition"] for how in awaited if how}
        if "service_completed_successfully" in conditions:
            return Role.MIGRATION
        return Role.DEPENDENCY if conditions else Role.WORKER

    def everywhere(self, role: Role) -> list[str]:
        """Returns the services with a role, each after those that it depends on."""
        graph = {name: sorted(one.get("depends_on", ())) for name, one in sorted(self.services.items())}
        ordered = graphlib.TopologicalSorter(graph).static_order()
        return [name for name in ordered if name in self.services and self.role(name) is role]

    def here(self, role: Role) -> list[str]:
        """Returns the services with a role that have containers on this host."""
        return [name for name in self.everywhere(role) if name in self.local and self.scale(name)]

    def scale(self, service: str) -> int:
        one = self.services[service]
        return int(one.get("scale", one.get("deploy", {}).get("replicas", 1)))

    @property
    def images(self) -> list[str]:
        return sorted({self.services[name]["image"] for name in self.local})

    def tagged(self, tag: str) -> Self:
        """Returns the release with a tag on its replicas, and without the fields that apply only to building or
        selecting services."""
        model = copy.deepcopy(dict(self.model))
        for name, service in model["services"].items():
            service.pop("build", None)
            service.pop("profiles", None)
            service.setdefault("pull_policy", "missing")
            labels = self.labels(name)
            for label in {label_name(labels, prefix, "tags") for prefix in service_prefixes(labels)}:
                service["labels"][label] = ",".join(filter(None, [service["labels"].get(label), tag]))
        return replace(self, model=model)

    def with_images(self, images: Mapping[str, str]) -> Self:
        """Returns the release with other images for some services. Compose pulls no image for the result."""
        model = copy.deepcopy(dict(self.model))
        for name, service in model["services"].items():
            service |= {"image": images.get(name, service["image"]), "pull_policy": "never"}
        return replace(self, model=model)

    def pinned(self, present_ids: Mapping[str, str]) -> Self:
        """Returns the release with the ID of each image whose name has moved, as `latest` does. `present_ids` has the
        IDs to which the names lead now."""
        names = {service: self.services[service]["image"] for service in self.local}
        moved = {
            name: self.image_ids[name]
            for name in self.images
            if present_ids.get(name) != self.image_ids[name]
        }
        return self.with_images({service: moved[name] for service, name in names.items() if name in moved})


def retired_workers(saved: Collection[Release], target: Release) -> set[str]:
    """Returns the services that a host's saved releases have run as workers, and that it no longer runs."""
    workers = {name for release in saved for name in release.here(Role.WORKER)}
    return workers - {name for name in target.local if target.scale(name)}
