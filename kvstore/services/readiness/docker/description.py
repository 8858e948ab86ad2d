"""Parses the engine's description of one container. Pure."""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from kvstore.services.readiness.docker.kinds import doubtful_services, exclusion
from kvstore.shared.instance import State

REALTIME_SIGNALS = {"MIN": 34, "MAX": 64}  # SIGRTMIN and SIGRTMAX, as Docker numbers them
HEALTH = {"healthy": State.READY, "unhealthy": State.FAILED, "starting": State.STARTING}
HEALTHCHECK_INTERVAL_NS = 30 * 10**9  # Docker's default


@dataclass(slots=True)
class Container:
    """A labelled container, as it was last inspected, with the state from later events."""

    id: str
    name: str
    created: str
    labels: Mapping[str, str]
    state: State | None  # None if the container has no instance
    has_process: bool  # also true while the container is stopping or paused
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
        return Container(
            id=document["Id"],
            name=document["Name"].lstrip("/"),
            created=document.get("Created", ""),
            labels=document["Config"].get("Labels") or {},
            state=_state(state),
            has_process=state["Running"] and not state.get("Restarting"),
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
