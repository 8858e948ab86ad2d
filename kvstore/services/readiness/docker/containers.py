"""Decides which instances to announce for the containers of a Docker engine, and in which state. Pure.

Invariant: a ready instance belongs to exactly one running container that was started to serve. The instance's address
leads to that container from every host that can reach the store. No container with another name or on another host has
the same default ID.

The input is the engine's JSON: events (GET /events) and descriptions of containers (GET /containers/ID/json).

An event that stops a container takes effect immediately. For other events, apply_event() returns the ID of the
container to inspect. An event may arrive while a description is being requested, and make that description stale. Each
container therefore has a version(), which is the number of its events, and a description for an earlier version is
ignored.

    container                                  instance
    running, healthy or without health check   ready
    running, no result of the check yet        starting, unless kvstore.check passes
    running, unhealthy                         failed
    stopping, paused, not running              none

A container has one instance for each of its services.

A container that has received a stop signal has no instance until it is restarted, even if it keeps running.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.kinds import doubtful_services, exclusion
from kvstore.services.readiness.docker.labels import (
    PREFIX,
    InvalidLabel,
    Labels,
    label_name,
    read_labels,
    service_prefixes,
    unknown_label_lines,
)
from kvstore.shared.instance import InvalidInstance, State, at_host, check, default_id

# SIGINT, SIGKILL and SIGTERM. Other signals count only if they are the container's StopSignal, because
# their effect depends on the program: SIGQUIT, for example, does not stop Java.
STOP_SIGNALS = {"2", "9", "15"}
REALTIME_SIGNALS = {"MIN": 34, "MAX": 64}  # SIGRTMIN and SIGRTMAX, as Docker numbers them
END_EVENTS = {"die", "stop", "pause", "destroy"}
INSPECT_EVENTS = {"start", "unpause", "restart", "rename", "update", "kill"}
PODMAN_EVENTS = {"died": "die", "cleanup": "die", "remove": "destroy"}  # Podman's names -> Docker's
MAX_VERSIONS = 4096  # number of containers, current and former, whose version is remembered
HEALTHCHECK_REASONS = {
    State.STARTING: "the container's HEALTHCHECK has not passed yet",
    State.FAILED: "the container's HEALTHCHECK fails",
}
HEALTH = {"healthy": State.READY, "unhealthy": State.FAILED, "starting": State.STARTING}


@dataclass(slots=True)
class Container:
    """A labelled container, as it was last inspected, with the state from later events."""

    id: str
    name: str
    created: str
    labels: Mapping[str, str]
    state: State | None  # None if the container has no instance
    stop_signal: str  # number, as text
    shares_host: bool  # whether the container uses the host's network
    exposed: tuple[int, ...]  # TCP ports, sorted
    published: Mapping[int, list[tuple[str, int]]]  # port in the container -> (IP, port) on the host
    networks: Mapping[str, str]  # network name -> the container's IP address in that network
    network_of: str  # ID of the container whose network this one uses; "" if it has its own network
    has_lost_network: bool  # whether `network_of` restarted, leaving this container in the old network
    started_at: datetime
    exclusion: str  # why the container is never announced, or "" if it may be a server
    # The label prefixes of the services that the container inherits from its image, if the container overrides the
    # image's command. Such a container may not be running the service.
    doubtful_services: frozenset[str]


def network_container(document: Mapping[str, Any]) -> str:
    """Returns the ID of the container whose network this container uses, as with `network_mode: service:NAME`, or "" if
    there is none."""
    kind, _, container_id = str((document.get("HostConfig") or {}).get("NetworkMode")).partition(":")
    return container_id if kind == "container" else ""


def read_container(
    document: Mapping[str, Any],
    network: Mapping[str, Any] | None = None,
    image: Mapping[str, Any] | None = None,
) -> Container:
    """Parses the response to GET /containers/ID/json. Raises ValueError if a description cannot be parsed.

    `network` describes the container whose network this container uses, or is None if this container has its own
    network. `image` describes this container's image.
    """
    try:
        network = network or document
        settings, state = network["NetworkSettings"], document["State"]
        published = {
            port: [(binding["HostIp"], int(binding["HostPort"])) for binding in bindings]
            for port, bindings in _by_tcp_port(settings.get("Ports")).items()
            if bindings
        }
        exposed = set(_by_tcp_port(document["Config"].get("ExposedPorts")))
        if network is document:
            exposed |= published.keys()
        return Container(
            id=document["Id"],
            name=document["Name"].lstrip("/"),
            created=document.get("Created", ""),
            labels=document["Config"].get("Labels") or {},
            state=_state(state),
            stop_signal=_signal_number(document["Config"].get("StopSignal") or ""),
            shares_host=network["HostConfig"].get("NetworkMode") == "host",
            exposed=tuple(sorted(exposed)),
            published=published,
            networks={
                name: attachment["IPAddress"] or f"[{attachment['GlobalIPv6Address']}]"
                for name, attachment in (settings.get("Networks") or {}).items()
                if attachment.get("IPAddress") or attachment.get("GlobalIPv6Address")
            },
            network_of="" if network is document else network["Id"],
            has_lost_network=_started_at(state) < _started_at(network["State"]),
            started_at=_started_at(state),
            exclusion=exclusion(document),
            doubtful_services=doubtful_services(document, image),
        )
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise ValueError(f"cannot parse the engine's description: {error!r}") from None


def _started_at(state: Mapping[str, Any]) -> datetime:
    return datetime.fromisoformat(state.get("StartedAt") or "2000-01-01T00:00:00Z")


def _by_tcp_port(ports: Mapping[str, Any] | None) -> dict[int, Any]:
    return {
        int(name.removesuffix("/tcp")): value
        for name, value in (ports or {}).items()
        if name.endswith("/tcp")
    }


def _signal_number(name: str) -> str:
    """Returns the signal's number as events report it: "15" for "SIGTERM", "term" and "15"; "37" for "SIGRTMIN+3"."""
    full_name = "SIG" + name.upper().removeprefix("SIG")
    if realtime := re.fullmatch(r"SIGRT(MIN|MAX)([+-][0-9]+)?", full_name):
        return str(REALTIME_SIGNALS[realtime[1]] + int(realtime[2] or 0))
    return str(int(signal.Signals[full_name])) if full_name in signal.Signals.__members__ else name


def _state(state: Mapping[str, Any]) -> State | None:
    if not state["Running"] or state.get("Paused") or state.get("Restarting") or state.get("Dead"):
        return None
    return HEALTH.get((state.get("Health") or {}).get("Status", ""), State.READY)


@dataclass(slots=True)
class Containers:
    """All labelled containers of an engine, by id."""

    site: Site
    # The (name, address) pairs of containers that keep an address-based instance ID from an earlier release of kvctl.
    named_by_address: set[tuple[str, str]] = field(default_factory=set)
    _containers: dict[str, Container] = field(default_factory=dict)
    _versions: dict[str, int] = field(default_factory=dict)
    # Containers whose description cannot be parsed, and why.
    _invalid: dict[str, str] = field(default_factory=dict)
    # The signals that each container has received since it started. Its stop signal may not be known yet.
    _signals: dict[str, set[str]] = field(default_factory=dict)
    # Containers that have not been inspected since the event stream was interrupted.
    _missed_events: set[str] = field(default_factory=set)

    def version(self, container_id: str) -> int:
        """Returns the number of events received for this container."""
        return self._versions.get(container_id, 0)

    def apply_event(self, event: Mapping[str, Any]) -> str:
        """Returns the id of the container to inspect after this event; "" if none."""
        actor = event.get("Actor") or {}
        attributes = actor.get("Attributes") or {}
        action = str(event.get("Action", ""))
        if event.get("Type") == "network" and action in ("connect", "disconnect"):
            return self._new_version(str(attributes.get("container", "")))
        if event.get("Type") != "container":
            return ""
        container_id = str(actor.get("ID", ""))
        kind, _, health = action.partition(": ")
        kind = PODMAN_EVENTS.get(kind, kind)
        container = self._containers.get(container_id)
        # The signal's number as text. Podman does not report the signal.
        signal_number = str(attributes.get("signal", "")) if kind == "kill" else ""
        if signal_number and service_prefixes(attributes):
            self._signals.setdefault(container_id, set()).add(signal_number)
        elif kind in ("die", "start", "destroy"):
            self._signals.pop(container_id, None)
        is_stopping = signal_number in STOP_SIGNALS or (
            container is not None and signal_number == container.stop_signal != ""
        )
        if kind in END_EVENTS or is_stopping:
            self._new_version(container_id)
            if container is not None:
                container.state = None
            if kind == "destroy":
                self._forget(container_id)
        elif (
            kind == "health_status"
            and health in HEALTH
            and container is not None
            and container.state is not None
        ):
            self._new_version(container_id)
            container.state = HEALTH[health]
        elif (kind in INSPECT_EVENTS or kind == "health_status") and service_prefixes(attributes):
            return self._new_version(container_id)
        return ""

    def sharing_network(self, event: Mapping[str, Any]) -> list[str]:
        """Returns the IDs of containers to inspect because the network that they share has changed or disappeared."""
        actor, action = event.get("Actor") or {}, event.get("Action")
        if event.get("Type") == "network":
            changed_id = (actor.get("Attributes") or {}).get("container")
        else:
            changed_id = actor.get("ID") if action in ("start", "die", "died") else None
        affected = [
            container.id
            for container in self._containers.values()
            if changed_id and container.network_of == changed_id
        ]
        return [self._new_version(container_id) for container_id in affected]

    def apply_description(
        self,
        container_id: str,
        document: Mapping[str, Any] | None,
        version: int,
        network: Mapping[str, Any] | None = None,
        image: Mapping[str, Any] | None = None,
    ) -> bool:
        """Applies the engine's description of a container, which is None if the container does not exist.

        `version` is the container's version when the description was requested. `network` and `image` are as for
        read_container(). Returns False if an event has arrived since then, in which case the container must be
        inspected again.
        """
        if version != self.version(container_id):
            return False
        self._invalid.pop(container_id, None)
        if document is None:
            self._forget(container_id)
            return True
        try:
            container = read_container(document, network, image)
        except ValueError as error:
            self._containers.pop(container_id, None)
            self._invalid[container_id] = str(error)
            return True
        previous = self._containers.get(container_id)
        if (
            previous is not None
            and previous.started_at != container.started_at
            and container_id in self._missed_events
        ):
            self._signals.pop(container_id, None)  # the signals were sent before the container restarted
        self._missed_events.discard(container_id)
        if self._is_stopping(container):
            container.state = None
        if service_prefixes(container.labels):
            self._containers[container_id] = container
        else:
            self._containers.pop(container_id, None)
        return True

    def remove_all_but(self, container_ids: Iterable[str]) -> None:
        """Removes the containers that are not in the engine's list, which is read after each new connection."""
        for container_id in self._containers.keys() - set(container_ids):
            self._forget(container_id)
        self._missed_events = set(self._containers)

    def desired(self) -> tuple[dict[bytes, Labels], dict[str, str]]:
        """Returns the instances to announce, by key, and the problems of containers that get no traffic, by name.

        If containers of one service have the same ID or address, only the oldest is announced.
        """
        by_key: dict[bytes, Labels] = {}
        holders: dict[tuple[str, str], str] = {}  # container names by service and address
        problems: dict[str, str] = {cid[:12]: problem for cid, problem in self._invalid.items()}
        oldest_first = sorted(
            self._containers.values(), key=lambda container: (container.created, container.id)
        )
        services = [
            (container, prefix) for container in oldest_first for prefix in service_prefixes(container.labels)
        ]
        for container, prefix in services:
            if container.state is None:
                continue
            subject = container.name + ("" if prefix == PREFIX else f" (labels {prefix}*)")
            try:
                labels = self._desired_instance(container, prefix, container.state)
            except (InvalidLabel, InvalidInstance) as error:
                problems[subject] = str(error)
                continue
            instance = labels.instance
            if other := by_key.get(instance.key):
                problems[subject] = (
                    f"{instance.service}/{instance.id} is already container {other.instance.name}; "
                    f"set another name with the label {prefix}id"
                )
                continue
            holder = holders.setdefault((instance.service, instance.address), container.name)
            if (
                holder != container.name
                and label_name(container.labels, prefix, "id") not in container.labels
            ):
                problems[subject] = f"container {holder} is already announced at {instance.address}"
                continue
            if objection := self.site.objection(container, instance.address):
                # It is registered as failed, so that `kvctl services` shows the reason.
                problems[subject] = objection
                labels = labels._replace(instance=replace(instance, state=State.FAILED, answer=objection))
            by_key[instance.key] = labels
        return by_key, problems

    def unknown_labels(self) -> dict[str, list[str]]:
        """Returns warnings about unknown labels, by container name."""
        warnings = {
            container.name: unknown_label_lines(container.labels)
            for container in self._containers.values()
            if container.state is not None
        }
        return {name: lines for name, lines in warnings.items() if lines}

    def _desired_instance(self, container: Container, prefix: str, state: State) -> Labels:
        if container.exclusion:
            raise InvalidLabel(container.exclusion)
        labels = read_labels(container.labels, prefix)
        address = self.site.address_of(container, labels)
        if state is State.STARTING and _check_is_conclusive(container, labels, address):
            state = State.READY  # the announcer still waits until kvstore.check passes
        if prefix in container.doubtful_services and prefix + "check" not in container.labels:
            labels = labels._replace(check="tcp")
        if prefix == PREFIX and (container.name, address) in self.named_by_address:
            instance_id = default_id(address)
        else:
            instance_id = self.site.instance_id(container.name)
        instance = replace(
            labels.instance,
            id=labels.instance.id or instance_id,
            address=address,
            state=state,
            answer=HEALTHCHECK_REASONS.get(state, ""),
            host=self.site.name,
            name=container.name,
        )
        check(at_host(instance))
        return labels._replace(instance=instance)

    def _is_stopping(self, container: Container) -> bool:
        return not self._signals.get(container.id, set()).isdisjoint({*STOP_SIGNALS, container.stop_signal})

    def _new_version(self, container_id: str) -> str:
        if container_id:
            self._versions[container_id] = self._versions.pop(container_id, 0) + 1
            while len(self._versions) > MAX_VERSIONS:  # drops the container whose last event is the oldest
                del self._versions[next(iter(self._versions))]
        return container_id

    def _forget(self, container_id: str) -> None:
        """Removes a container, but keeps its version, because a description of the container may still arrive.
        Container IDs are never reused."""
        self._containers.pop(container_id, None)
        self._invalid.pop(container_id, None)
        self._signals.pop(container_id, None)


def _check_is_conclusive(container: Container, labels: Labels, address: str) -> bool:
    """Returns whether a passing kvstore.check proves that the container is serving. A TCP check of a published port is
    no proof, because Docker's proxy accepts connections before the container listens."""
    is_direct = container.shares_host or address.rpartition(":")[0] in container.networks.values()
    return bool(labels.check) and (is_direct or labels.check.partition(":")[0] != "tcp")
