"""Parses the engine's description of one container. Pure."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from typing import Any

from kvstore.services.readiness.docker.healthcheck import (
    Verdict,
    last_failure_at,
    may_change_silently,
    read_verdict,
)
from kvstore.services.readiness.docker.kinds import doubtful_services, exclusion
from kvstore.shared.instance import State

REALTIME_SIGNALS = {"MIN": 34, "MAX": 64}  # SIGRTMIN and SIGRTMAX, as Docker numbers them
HEALTHCHECK_INTERVAL_NS = 30 * 10**9  # Docker's default


class Phase(Enum):
    """A container's place in its life cycle."""

    RUNNING = auto()
    STOPPING = auto()  # It has received a stop signal, and has not exited.
    PAUSED = auto()
    RESTARTING = auto()  # It has exited, and its restart policy will start it again.
    EXITED = auto()  # also if it has never started


@dataclass(slots=True)
class Container:
    """A labelled container, as it was last inspected, with the state from later events."""

    id: str
    name: str
    created: str
    labels: Mapping[str, str]
    phase: Phase
    reported_verdict: Verdict  # according to all results of the HEALTHCHECK
    may_change_silently: bool  # whether `reported_verdict` can change without an event
    last_failure_at: float  # see last_failure_at()
    exit_code: int
    start_error: str  # why the engine could not start the container, or ""
    restart_count: int  # how often the restart policy has restarted the container
    always_restarts: bool  # whether the restart policy applies to every exit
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
    first_network: str  # the network with which the container was created
    healthcheck_interval_s: float
    interfaces: Mapping[str, str] = field(default_factory=dict)  # network name -> the host's veth interface
    listening_since: float | None = None  # a Unix time; None until the application has been seen to listen
    pid: int = 0  # of the main process, in the engine's PID namespace

    @property
    def verdict(self) -> Verdict:
        """The HEALTHCHECK's verdict, without the failures from before the application listened."""
        is_early = self.listening_since is not None and self.last_failure_at < self.listening_since
        return (
            Verdict.NO_RESULT
            if is_early and self.reported_verdict is not Verdict.HEALTHY
            else self.reported_verdict
        )

    @property
    def needs_polling(self) -> bool:
        """Whether `verdict` can change without an event."""
        return self.may_change_silently or self.verdict is not self.reported_verdict

    def has_new_result(self, document: Mapping[str, Any]) -> bool:
        """Returns whether a later description of the container shows a HEALTHCHECK result that matters."""
        return (read_verdict(document), last_failure_at(document)) != (
            self.reported_verdict,
            self.last_failure_at,
        )

    @property
    def state(self) -> State | None:
        """The state of the container's instances according to the engine, or None if it has no instances."""
        return self.verdict.state if self.phase is Phase.RUNNING else None

    @property
    def has_process(self) -> bool:
        return self.phase in (Phase.RUNNING, Phase.STOPPING, Phase.PAUSED)

    @property
    def project(self) -> str:
        """The container's Compose project, or ""."""
        return self.labels.get("com.docker.compose.project", "")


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
        mode = str(network["HostConfig"].get("NetworkMode"))
        interval_ns = (document["Config"].get("Healthcheck") or {}).get("Interval") or HEALTHCHECK_INTERVAL_NS
        restart_policy = (document["HostConfig"].get("RestartPolicy") or {}).get("Name")
        return Container(
            id=document["Id"],
            name=document["Name"].lstrip("/"),
            created=document.get("Created", ""),
            labels=document["Config"].get("Labels") or {},
            phase=_phase(state),
            reported_verdict=read_verdict(document),
            may_change_silently=may_change_silently(document),
            last_failure_at=last_failure_at(document),
            exit_code=int(state.get("ExitCode") or 0),
            start_error=str(state.get("Error") or ""),
            restart_count=int(document.get("RestartCount") or 0),
            always_restarts=restart_policy in ("always", "unless-stopped"),
            stop_signal=_signal_number(document["Config"].get("StopSignal") or ""),
            shares_host=mode == "host",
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
            first_network="bridge" if mode == "default" else mode,
            healthcheck_interval_s=interval_ns / 1e9,
            pid=int(state.get("Pid") or 0),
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


def _phase(state: Mapping[str, Any]) -> Phase:
    if state.get("Restarting"):
        return Phase.RESTARTING
    if state.get("Status") == "stopping":  # Only Podman has this status.
        return Phase.STOPPING
    if state.get("Paused"):
        return Phase.PAUSED
    return Phase.RUNNING if state["Running"] and not state.get("Dead") else Phase.EXITED
