"""Decides which instances to announce for the containers of a Docker engine, and in which state. Pure.

Invariant: a ready instance belongs to exactly one running container that was started to serve. The instance's address
leads to that container from every host that can reach the store. No container with another name or on another host has
the same default ID.

The input is the engine's JSON: events (GET /events) and descriptions of containers (GET /containers/ID/json).

An event that stops a container takes effect immediately. If more has to be known, apply_event() returns the ID of the
container to inspect. An event may arrive while a description is being requested, and make that description stale. Each
container therefore has a version(), which is the number of its events, and a description for an earlier version is
ignored.

    container                                  instance
    running, healthy or without health check   ready while the announcer's check passes
    running, no result of the check yet        starting, with the exceptions in checking.py
    running, only failed results so far        starting
    running, unhealthy                         failed
    stopping, paused, not running              none; outages.py gives the reason

A container has one instance for each of its services.

A container that has received a stop signal has no instance until it is restarted, even if it keeps running.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.checking import check_replaces_healthcheck, with_check
from kvstore.services.readiness.docker.description import Container, Phase, read_container
from kvstore.services.readiness.docker.healthcheck import (
    EVENT_VERDICTS,
    START_PROBE_S,
    AwaitedListener,
    Verdict,
)
from kvstore.services.readiness.docker.host_ports import port_conflict
from kvstore.services.readiness.docker.labels import (
    PREFIX,
    InvalidLabel,
    Labels,
    is_labeled,
    label_name,
    opt_out,
    read_identity,
    read_labels,
    routes_of,
    service_prefixes,
    unknown_label_lines,
)
from kvstore.services.readiness.docker.lineage import Listing, Origin
from kvstore.services.readiness.docker.outages import STOP_STATUSES, Outage, outage_of
from kvstore.services.readiness.docker.projects import services_by_project
from kvstore.shared.instance import Instance, InvalidInstance, State, at_host, check, default_id

# SIGINT, SIGKILL and SIGTERM. Other signals count only if they are the container's StopSignal, because
# their effect depends on the program: SIGQUIT, for example, does not stop Java.
STOP_SIGNALS = {"2", "9", "15"}
PHASE_AFTER = {"die": Phase.EXITED, "stop": Phase.EXITED, "pause": Phase.PAUSED}
INSPECT_EVENTS = {"start", "unpause", "restart", "rename", "update", "kill", "health_status", *PHASE_AFTER}
PODMAN_EVENTS = {"died": "die", "cleanup": "die", "remove": "destroy"}  # Podman's names -> Docker's
MAX_VERSIONS = 4096  # number of containers, current and former, whose version is remembered
NO_ADDRESS = "unknown.invalid:1"  # An instance needs an address. This one never resolves (RFC 6761).
UNCONFIRMED = "the engine does not confirm the container's address: check that the engine is running"


def subject_of(name: str, prefix: str) -> str:
    """Returns how messages refer to the service with this label prefix of the container with this name."""
    return name if prefix == PREFIX else f"{name} (labels {prefix}*)"


@dataclass(slots=True)
class Containers:
    """All labelled containers of an engine, by id."""

    site: Site
    # The (name, address) pairs of containers that keep an address-based instance ID from an earlier release of kvctl.
    named_by_address: set[tuple[str, str]] = field(default_factory=set)
    # The ready instances that an earlier announcer has left in the store at their present addresses.
    left_ready: list[Instance] = field(default_factory=list)
    _containers: dict[str, Container] = field(default_factory=dict)
    _versions: dict[str, int] = field(default_factory=dict)
    # Containers whose description cannot be parsed, and why.
    _invalid: dict[str, str] = field(default_factory=dict)
    # The signals that each container has received since it started. Its stop signal may not be known yet.
    _signals: dict[str, set[str]] = field(default_factory=dict)
    # For each container whose exit was seen, whether a user stopped the container.
    _was_stopped: dict[str, bool] = field(default_factory=dict)
    # Containers that have not been inspected since the event stream was interrupted.
    _missed_events: set[str] = field(default_factory=set)
    # Containers whose description may be out of date, because the engine or their inspection has failed.
    _unconfirmed: set[str] = field(default_factory=set)
    # The services of the running containers that have routes, by the name in their labels and by Compose project.
    _services: dict[str, dict[str, str]] = field(default_factory=dict)
    _healthy_services: set[str] = field(default_factory=set)  # the services that have a healthy container
    # Returns the route claims of a service in the store, oldest first.
    claims_of: Callable[[str], list[Listing]] = field(default=lambda service: [])

    def running(self) -> list[Container]:
        """Returns the containers that may have instances, oldest first."""
        running = (container for container in self._containers.values() if container.state is not None)
        return sorted(running, key=lambda container: (container.created, container.id))

    def outages(self) -> list[tuple[Container, Outage]]:
        """Returns the servers that should be running and are not, each with the reason, the last one started first."""
        found = [
            (container, outage)
            for container in self._containers.values()
            if not container.exclusion and service_prefixes(container.labels)
            if (outage := outage_of(container, self._was_stopped.get(container.id), self.site.program))
        ]
        return sorted(found, key=lambda pair: pair[0].started_at, reverse=True)

    def take_resumed(self) -> set[bytes]:
        """Returns, only once, the keys of the instances in `left_ready` whose containers have not restarted since."""
        left_ready, self.left_ready = self.left_ready, []
        started_ms = {container.name: container.started_at.timestamp() * 1000 for container in self.running()}
        return {each.key for each in left_ready if started_ms.get(each.name, math.inf) < each.since_ms}

    def awaited_listeners(self) -> Iterator[AwaitedListener]:
        """Yields the ports of the containers that could be served if their HEALTHCHECK has failed only too early."""
        for container, prefix in self._declared():
            if container.verdict is Verdict.HEALTHY or container.listening_since is not None:
                continue
            with contextlib.suppress(InvalidLabel, InvalidInstance):
                labels = self._desired_instance(container, prefix)
                if check_replaces_healthcheck(container, labels, has_healthy_replica=False):
                    tcp = with_check(
                        self.site, container, labels._replace(check="tcp"), labels.instance.address
                    )
                    yield AwaitedListener(
                        container.id, container.started_at, at_host(labels.instance).address, tcp.target
                    )

    def set_listening(self, listener: AwaitedListener, accepted_at: float, *, was_refused: bool) -> None:
        """Records the Unix time of the first connection that an application has accepted.

        Unless an earlier connection `was_refused`, the application may have listened all along, so its failures count.
        The exception is Podman's first probe, which can be over before the announcer knows the container."""
        container = self._containers.get(listener.container_id)
        if container is not None and container.started_at == listener.started_at:
            presumed_at = container.started_at.timestamp() + (START_PROBE_S if self.site.is_podman else 0)
            container.listening_since = accepted_at if was_refused else min(accepted_at, presumed_at)

    def has_exited(self, container_id: str) -> bool:
        container = self._containers.get(container_id)
        return container is not None and container.phase is Phase.EXITED

    def forget_services(self) -> None:
        """Discards the projects' service names, which must be chosen again once the route claims are known."""
        self._services = {}

    def lose_engine(self) -> None:
        """Records that containers may change unnoticed until they are inspected again."""
        self._unconfirmed, self._missed_events = set(self._containers), set(self._containers)

    def fail_inspection(self, container_id: str, reason: str) -> None:
        """Records that the engine has not described a container."""
        if container_id in self._containers:
            self._unconfirmed.add(container_id)
        else:
            self._invalid[container_id] = f"the engine cannot inspect it ({reason}): restart or remove it"

    def remove_unplugged(self, has_interface: Callable[[str], bool]) -> None:
        """Withdraws the unconfirmed containers that have lost a veth interface, and with it their address."""
        for container in self.running():
            if container.id in self._unconfirmed and not all(
                map(has_interface, container.interfaces.values())
            ):
                container.phase = Phase.EXITED

    def version(self, container_id: str) -> int:
        """Returns the number of events received for this container."""
        return self._versions.get(container_id, 0)

    def apply_event(self, event: Mapping[str, Any]) -> str:
        """Returns the id of the container to inspect after this event; "" if none."""
        actor = event.get("Actor") or {}
        attributes = actor.get("Attributes") or {}
        action = str(event.get("Action", ""))
        if event.get("Type") == "network" and action in ("connect", "disconnect"):
            return self._new_version(str(attributes.get("container") or actor.get("ID", "")))
        if event.get("Type") != "container":
            return ""
        container_id = str(actor.get("ID", ""))
        kind, _, health = action.partition(": ")
        kind = PODMAN_EVENTS.get(kind, kind)
        container = self._containers.get(container_id)
        if container is None and not is_labeled(attributes):
            return ""
        if kind == "destroy":
            self._new_version(container_id)
            self._forget(container_id)
            return ""
        if kind == "start":
            self._forget_run(container_id)
        elif kind == "kill" and attributes.get("signal"):  # Podman does not report the signal.
            self._signals.setdefault(container_id, set()).add(str(attributes["signal"]))
        elif kind == "die":
            # After `podman stop`, the exit status can be the only trace of the signal.
            was_signaled = self.site.is_podman and str(attributes.get("exitCode")) in map(str, STOP_STATUSES)
            self._was_stopped.setdefault(container_id, was_signaled or self._has_stop_signal(container_id))
            self._signals.pop(container_id, None)
        elif kind == "stop":
            self._was_stopped[container_id] = True
        if container is not None:
            container.phase = PHASE_AFTER.get(kind, container.phase)
            if kind == "die" and str(attributes.get("exitCode")).isdecimal():
                container.exit_code = int(attributes["exitCode"])
            self._apply_signals(container)
            if kind == "health_status" and health in EVENT_VERDICTS and container.phase is Phase.RUNNING:
                # The next poll shows when a failed probe began.
                container.reported_verdict, container.last_failure_at = EVENT_VERDICTS[health], math.inf
                container.may_change_silently = container.reported_verdict is Verdict.UNHEALTHY
                self._new_version(container_id)
                return ""
        return self._new_version(container_id) if kind in INSPECT_EVENTS else ""

    def sharing_network(self, event: Mapping[str, Any]) -> list[str]:
        """Returns the IDs of containers to inspect because the network that they share has changed or disappeared."""
        actor, action = event.get("Actor") or {}, event.get("Action")
        if event.get("Type") == "network":  # Podman's actor is the container, and Docker's is the network.
            changed_id = (actor.get("Attributes") or {}).get("container") or actor.get("ID")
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
        interfaces: Mapping[str, str] | None = None,
    ) -> bool:
        """Applies the engine's description of a container, which is None if the container does not exist.

        `version` is the container's version when the description was requested. `network` and `image` are as for
        read_container(). `interfaces` sets Container.interfaces. Returns False if an event has arrived since then,
        in which case the container must be inspected again.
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
        container.interfaces = interfaces or {}
        self._unconfirmed.discard(container_id)
        previous = self._containers.get(container_id)
        if (
            previous is not None
            and previous.started_at != container.started_at
            and container_id in self._missed_events
        ):
            self._forget_run(container_id)
        if previous is not None and previous.started_at == container.started_at:
            container.listening_since = previous.listening_since
        self._missed_events.discard(container_id)
        if is_labeled(container.labels):
            self._containers[container_id] = container
            self._apply_signals(container)
        else:
            self._containers.pop(container_id, None)
        return True

    def remove_all_but(self, container_ids: Iterable[str]) -> None:
        """Removes the containers that are not in the engine's list, which is read after each new connection."""
        for container_id in {*self._containers, *self._invalid} - set(container_ids):
            self._forget(container_id)
        self._missed_events = set(self._containers)

    def desired(self) -> tuple[dict[bytes, Labels], dict[str, str]]:
        """Returns the instances to announce, by key, and the problems of containers that get no traffic, by name.

        If containers of one service have the same ID or address, only the oldest is announced. A port of the host
        belongs to one container across all services (see host_ports.py).
        """
        identities = list(self._identities())
        self._separate_projects(identities)
        self._healthy_services = {
            self._service(container, identity)
            for container, identity in identities
            if container.state is State.READY
        }
        by_key: dict[bytes, Labels] = {}
        holders: dict[tuple[str, str], Container] = {}  # by service and address
        problems: dict[str, str] = {cid[:12]: problem for cid, problem in self._invalid.items()}
        for container, prefix in self._declared():
            subject = subject_of(container.name, prefix)
            try:
                labels = self._desired_instance(container, prefix)
            except (InvalidLabel, InvalidInstance) as error:
                problems[subject] = str(error)
                continue
            instance = labels.instance
            has_id = label_name(container.labels, prefix, "id") in container.labels
            if not has_id and (
                conflict := port_conflict(self.site, container, prefix, self._containers.values())
            ):
                problems[subject] = (
                    f"{conflict}: use another port, or set the label {prefix}id to share the port"
                )
                continue
            if other := by_key.get(instance.key):
                problems[subject] = (
                    f"{instance.service}/{instance.id} is already container {other.instance.name}; "
                    f"set another name with the label {prefix}id"
                )
                continue
            holder = holders.setdefault((instance.service, instance.address), container)
            if holder is not container and not has_id:
                # `podman kube play` copies a pod's labels to all its containers, which is no mistake of the user.
                is_same_pod = self.site.is_podman and container.network_of == holder.network_of != ""
                if not is_same_pod or routes_of(container.labels) != routes_of(holder.labels):
                    problems[subject] = f"container {holder.name} is already announced at {instance.address}"
                elif instance.state is State.FAILED:
                    problems[subject] = f"{instance.answer}, but its pod is announced as {holder.name}"
                continue
            is_unconfirmed = (
                self.site.is_supervised and labels.needs_engine and container.id in self._unconfirmed
            )
            if (
                objection := UNCONFIRMED
                if is_unconfirmed
                else self.site.objection(container, instance.address)
            ):
                # It is registered as failed, so that `kvctl services` shows the reason.
                problems[subject] = objection
                labels = labels._replace(instance=replace(instance, state=State.FAILED, answer=objection))
            by_key[instance.key] = labels
        return by_key, problems

    def rejected(self) -> list[Instance]:
        """Returns a failed instance for each site with invalid labels, so that every host can show the reason."""
        instances = []
        for container, prefix in self._declared():
            if container.exclusion or not container.labels.get(prefix + "route"):
                continue
            try:
                self._desired_instance(container, prefix)
            except (InvalidLabel, InvalidInstance) as error:
                instance_id = self.site.instance_id(container.name)
                identity = read_identity(container.labels, prefix) or Instance(instance_id, "", "")
                instances.append(
                    replace(
                        identity,
                        service=self._service(container, identity),
                        id=instance_id,
                        address=NO_ADDRESS,
                        state=State.FAILED,
                        answer=str(error),
                        host=self.site.name,
                        name=container.name,
                        listed_routes_only=True,
                    )
                )
        return instances

    def port_conflicts(self, container_id: str) -> list[str]:
        """Returns a message for each port of the host that a container names and another container has."""
        if (container := self._containers.get(container_id)) is None:
            return []
        prefixes, others = service_prefixes(container.labels), self._containers.values()
        return sorted({port_conflict(self.site, container, prefix, others) for prefix in prefixes} - {""})

    def unknown_labels(self) -> dict[str, list[str]]:
        """Returns warnings about unknown labels, by container name."""
        warnings = {
            container.name: unknown_label_lines(container.labels)
            for container in self._containers.values()
            if container.state is not None
            and (service_prefixes(container.labels) or not opt_out(container.labels))
        }
        return {name: lines for name, lines in warnings.items() if lines}

    def _declared(self) -> list[tuple[Container, str]]:
        return [
            (container, prefix)
            for container in self.running()
            for prefix in service_prefixes(container.labels)
        ]

    def _origin(self, container: Container) -> Origin:
        name = container.labels.get("com.docker.compose.service", container.name)
        # An image that Compose has built passes these two labels on to containers that Compose has not started.
        is_composed = "com.docker.compose.container-number" in container.labels
        return Origin(self.site.name, container.project, name if is_composed else container.name)

    def _identities(self) -> Iterator[tuple[Container, Instance]]:
        for container, prefix in self._declared():
            if not container.exclusion and (identity := read_identity(container.labels, prefix)):
                yield container, identity

    def _separate_projects(self, identities: Iterable[tuple[Container, Instance]]) -> None:
        """Chooses the projects' services. Only `kvctl up` separates Compose projects, because another announcer's role
        or proxy may be limited to the name in the label."""
        if not self.site.is_supervised:
            return
        listed: dict[str, dict[str, set[str]]] = {}
        for container, identity in identities:
            if identity.routes:
                listed.setdefault(identity.service, {}).setdefault(container.project, set()).update(
                    identity.routes
                )
        self._services = {
            name: services_by_project(
                name, routes, self._services.get(name, {}), self.claims_of, self.site.name
            )
            for name, routes in listed.items()
        }

    def _service(self, container: Container, identity: Instance) -> str:
        by_project = self._services.get(identity.service, {}) if identity.routes else {}
        return by_project.get(container.project, identity.service)

    def _desired_instance(self, container: Container, prefix: str) -> Labels:
        if container.exclusion:
            raise InvalidLabel(container.exclusion)
        labels = read_labels(container.labels, prefix)
        address = self.site.address_of(container, labels)
        labels = with_check(self.site, container, labels, address)
        service = self._service(container, labels.instance)
        state, guard = container.state, self.site.guard_of(container, labels)
        assert state is not None, "only running containers have instances"
        if container.verdict is Verdict.NO_RESULT and check_replaces_healthcheck(
            container, labels, has_healthy_replica=service in self._healthy_services
        ):
            state = State.READY  # the announcer still waits until the check passes
        if prefix == PREFIX and (container.name, address) in self.named_by_address:
            instance_id = default_id(address)
        else:
            instance_id = self.site.instance_id(container.name)
        instance = replace(
            labels.instance,
            service=service,
            guard=guard,
            id=labels.instance.id or instance_id,
            address=address,
            state=state,
            answer="" if state is State.READY else container.verdict.reason,
            host=self.site.name,
            name=container.name,
            listed_routes_only=True,
        )
        check(at_host(instance))
        needs_engine = not (container.shares_host or (guard and guard.interface))
        return labels._replace(instance=instance, origin=self._origin(container), needs_engine=needs_engine)

    def _has_stop_signal(self, container_id: str) -> bool:
        container = self._containers.get(container_id)
        stop_signals = {*STOP_SIGNALS, container.stop_signal} if container else STOP_SIGNALS
        return not self._signals.get(container_id, set()).isdisjoint(stop_signals)

    def _apply_signals(self, container: Container) -> None:
        if container.phase is Phase.RUNNING and self._has_stop_signal(container.id):
            container.phase = Phase.STOPPING

    def _forget_run(self, container_id: str) -> None:
        """Discards what events have shown about the container's previous run."""
        self._signals.pop(container_id, None)
        self._was_stopped.pop(container_id, None)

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
        self._forget_run(container_id)
        self._unconfirmed.discard(container_id)
