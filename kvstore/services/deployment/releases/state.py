"""What the store and the hosts say about a project at one moment, and what follows from it. Pure."""

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Self

from kvstore.catalog.condition import Condition, condition_of
from kvstore.catalog.instance import Instance, decode, drained_key
from kvstore.catalog.shares import TrafficSplit, decode_share, has_share, sharing_service
from kvstore.services.deployment.releases.containers import Container
from kvstore.services.deployment.releases.history import History, project_of


@dataclass(frozen=True)
class Traffic:
    """The instances and the traffic splits of all services. No drain has been applied to the instances."""

    instances: Sequence[Instance] = ()
    drained: Collection[bytes] = ()  # the keys of instances
    splits: Mapping[str, TrafficSplit] = field(default_factory=dict)

    @classmethod
    def from_keys(cls, stored: Mapping[bytes, bytes]) -> Self:
        instances, drained, splits = [], set(), {}
        for key, value in stored.items():
            with contextlib.suppress(ValueError):  # Routers ignore an invalid value as well.
                if instance_key := drained_key(key):
                    drained.add(instance_key)
                elif service := sharing_service(key):
                    splits[service] = decode_share(value)
                else:
                    instances.append(decode(key, value))
        return cls(instances, drained, splits)

    def with_tag(self, tag: str) -> list[Instance]:
        return [one for one in self.instances if tag in one.tags]

    def is_in_service(self, instance: Instance) -> bool:
        """Returns whether an instance gets requests whenever it is ready."""
        return instance.key not in self.drained and has_share(instance, self.splits.get(instance.service))


def responds(instance: Instance) -> bool:
    """Returns whether a switch accepts the instance. The last one of a service stays ready while it hangs."""
    return instance.is_ready and condition_of(instance) not in (Condition.SLOW, Condition.FLAPPING)


def routes_of(instances: Iterable[Instance]) -> set[str]:
    return {route for one in instances for route in one.routes}


@dataclass(frozen=True)
class State:
    """A project's state. `containers` are those of all Compose projects on the hosts that take part."""

    project: str
    history: History = field(default_factory=History)
    traffic: Traffic = field(default_factory=Traffic)
    containers: Sequence[Container] = ()

    @cached_property
    def own_containers(self) -> list[Container]:
        return [one for one in self.containers if one.project == self.project and not one.is_one_off]

    @cached_property
    def replicas(self) -> list[Container]:
        return [one for one in self.own_containers if one.declared]

    @cached_property
    def own_instances(self) -> list[Instance]:
        """The instances of the project, also on other hosts. Only they have the services' names, because an announcer
        may add the project's name to that in a label."""
        ids = {one.id for one in self.replicas}
        return [
            one
            for one in self.traffic.instances
            if one.container_id in ids or self.project in map(project_of, one.tags)
        ]

    @cached_property
    def splits(self) -> dict[str, TrafficSplit]:
        """The traffic splits of the project's services."""
        services = {one.service for one in self.own_instances}
        return {
            service: split
            for service, split in self.traffic.splits.items()
            if service in services or project_of(split.tag) == self.project
        }

    @property
    def is_committed(self) -> bool:
        """Whether a run has switched to the pending tag, but has not finished."""
        shares = {split.percent for split in self.splits.values() if split.tag == self.history.pending}
        return shares - {0} == {100}  # A service that the release lacks stays at 0%.

    @property
    def settled(self) -> History:
        """The history without the pending tag, unless that has become live."""
        history = self.history
        return history.ending_with(history.pending) if self.is_committed else History(history.releases)

    @property
    def live(self) -> str:
        """The tag of the live release, or "" before the first deployment."""
        return "".join(self.settled.releases[-1:])

    @property
    def canary(self) -> TrafficSplit | None:
        """The split by which a version has a part of the visitors."""
        return next((split for split in self.splits.values() if 0 < split.percent < 100), None)

    @property
    def tags(self) -> set[str]:
        """All tags that are in use."""
        groups = [*(one.tags for one in self.traffic.instances), *(one.tags for one in self.replicas)]
        splits = (split.tag for split in self.traffic.splits.values())
        return {*self.history.releases, self.history.pending, *splits}.union(*groups)

    def instances_of(self, container: Container) -> list[Instance]:
        return [one for one in self.traffic.instances if one.container_id == container.id]

    def describe(self, tag: str) -> str:
        """Returns a tag with the images of its replicas, by which users know a version."""
        images = sorted({one.image for one in self.replicas if tag in one.tags})
        named = [image for image in images if not image.startswith("sha256:")]
        return f"{tag} ({', '.join(named)})" if named else tag

    def serving(self) -> str:
        """Returns a sentence that says which version serves the visitors."""
        if not (self.live or self.replicas or self.own_instances):
            return f"{self.project} has no replicas yet."
        services = {one.service for one in self.own_instances}
        traffic = self.traffic
        ready = [
            one
            for one in traffic.instances
            if one.service in services and one.is_ready and one.key not in traffic.drained
        ]
        containers = {one.id: one for one in self.replicas}

        def version(instance: Instance) -> str:
            if tag := next((tag for tag in instance.tags if project_of(tag)), ""):
                return self.describe(tag)
            container = containers.get(instance.container_id)
            return container.image if container else instance.name or instance.id

        # The standbys of a service get its visitors while no other instance is ready.
        served = {one.service for one in ready if traffic.is_in_service(one)}
        versions = sorted(
            {version(one) for one in ready if traffic.is_in_service(one) or one.service not in served}
        )
        if not versions:
            return f"No replica of {self.project} is ready."
        return f"{' and '.join(versions)} {'serves' if len(versions) == 1 else 'serve'} the visitors."
