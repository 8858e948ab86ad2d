"""Parses the engine's description of one container. Pure."""

import re
import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import Any, NamedTuple

from kvstore.catalog.instance import Instance
from kvstore.services.readiness.docker.habits import DOCKER, PODMAN, Habits
from kvstore.services.readiness.docker.healthcheck import Health, interval_s, read_health, unix_time
from kvstore.services.readiness.docker.kinds import doubtful_services, exclusion
from kvstore.services.readiness.docker.labels import (
    PREFIX,
    IneffectiveLabel,
    Labels,
    ineffective_labels,
    read_identity,
    service_prefixes,
)

REALTIME_SIGNALS = {"MIN": 34, "MAX": 64}  # SIGRTMIN and SIGRTMAX, as Docker numbers them
MAX_PORT = 65535
_RULE_VARIABLE = re.compile(r"kvstore\.(?:.*\.)?(?:allow|password)")
SHOWN_RANGES = 3
"""The number of ranges that a message lists, because the details for `kvctl status` must fit into one datagram."""


class Phase(Enum):
    """A container's place in its life cycle."""

    RUNNING = auto()
    STOPPING = auto()  # It has received a stop signal, and has not exited.
    PAUSED = auto()
    RESTARTING = auto()  # It has exited, and its restart policy will start it again.
    EXITED = auto()  # also if it has never started


class Exposed(NamedTuple):
    """The TCP ports that a container exposes."""

    ranges: tuple[range, ...]  # sorted and disjoint
    default: int  # the port of a service without a port label, or 0 if the label is required

    @property
    def total(self) -> int:
        """The number of ports."""
        return sum(map(len, self.ranges))

    def describe_others(self) -> str:
        """Returns the ports other than the default as text, such as "8000, 9000-9002", or "" if there are none."""
        others = [
            str(ports[0]) if len(ports) == 1 else f"{ports[0]}-{ports[-1]}"
            for ports in self.ranges
            if ports != range(self.default, self.default + 1)
        ]
        return ", ".join(others[:SHOWN_RANGES]) + (", ..." if others[SHOWN_RANGES:] else "")


@dataclass(frozen=True)
class Container:
    """A labelled container, as it was last inspected, with the state from later events."""

    id: str
    name: str
    created: str
    labels: Mapping[str, str]
    phase: Phase
    health: Health
    exit_code: int
    is_oom_killed: bool  # whether any of its processes was killed for lack of memory
    keeps_oom_flag: bool  # whether `is_oom_killed` stays set after later exits
    start_error: str  # why the engine could not start the container, or ""
    restart_count: int  # how often the restart policy has restarted the container
    always_restarts: bool  # whether the restart policy applies to every exit
    vanishes: bool  # whether it has --rm, and no user at a terminal who would see its exit
    stop_signal: str  # number, as text
    shares_host: bool  # whether the container uses the host's network
    exposed: Exposed
    published: Mapping[int, list[tuple[str, int]]]  # port in the container -> (IP, port) on the host
    networks: Mapping[str, str]  # network name -> the container's IP address in that network
    network_of: str  # ID of the container whose network this one uses; "" if it has its own network
    has_lost_network: bool  # whether `network_of` restarted, leaving this container in the old network
    started_at: float  # a Unix time
    exclusion: str  # why the container is never announced, or "" if it may be a server
    # The label prefixes of the services that the container inherits from its image, if the container overrides the
    # image's command. Such a container may not be running the service.
    doubtful_services: frozenset[str]
    first_network: str  # the network with which the container was created
    healthcheck_interval_s: float
    pid: int  # of the main process, in the engine's PID namespace
    interfaces: Mapping[str, str] = field(default_factory=dict)  # network name -> the host's veth interface
    random_ports: frozenset[int] = frozenset()  # the ports on the host that the engine chose at random
    rule_variable: str = ""  # the name of an environment variable that is named like an access label
    # The result of parsing each label prefix for a service name, or the error. A changed container has none.
    drafts: dict[tuple[str, str], Labels | str] = field(default_factory=dict, init=False, compare=False)

    @cached_property
    def services(self) -> dict[str, Instance | None]:
        """The name and routes of each service by its label prefix, or None if they are invalid."""
        return {prefix: read_identity(self.labels, prefix) for prefix in service_prefixes(self.labels)}

    @cached_property
    def ineffective_labels(self) -> list[IneffectiveLabel]:
        return ineffective_labels(self.labels)

    @property
    def routes(self) -> list[str]:
        return [route for identity in self.services.values() if identity for route in identity.routes]

    def sites_of(self, prefix: str) -> list[str]:
        """Returns the routes of the service with this label prefix, even if the service's name is invalid."""
        route_label = {PREFIX + "route": self.labels.get(prefix + "route", "")}
        identity = self.services.get(prefix) or read_identity(route_label, PREFIX)
        return list(identity.routes) if identity else []

    @property
    def sites(self) -> list[str]:
        """The routes of all services, for messages."""
        return [route for prefix in self.services for route in self.sites_of(prefix)]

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
    habits: Habits = DOCKER,
) -> Container:
    """Parses the response to GET /containers/ID/json. Raises ValueError if a description cannot be parsed.

    `network` describes the container whose network this container uses, or is None if this container has its own
    network. `image` describes this container's image.
    """
    try:
        network = network or document
        settings, state, config = network["NetworkSettings"], document["State"], document["Config"]
        bound = {key: bindings for key, bindings in (settings.get("Ports") or {}).items() if bindings}
        port_keys = [*(config.get("ExposedPorts") or ()), *(bound if network is document else ())]
        mode = str(network["HostConfig"].get("NetworkMode"))
        started_at = unix_time(state.get("StartedAt"))
        restart_policy = (document["HostConfig"].get("RestartPolicy") or {}).get("Name")
        published = read_published(bound)
        variables = (entry.partition("=")[0] for entry in config.get("Env") or ())
        return Container(
            id=document["Id"],
            name=document["Name"].lstrip("/"),
            created=document.get("Created", ""),
            labels=config.get("Labels") or {},
            phase=_phase(state),
            health=read_health(document, habits),
            exit_code=int(state.get("ExitCode") or 0),
            is_oom_killed=bool(state.get("OOMKilled")),
            keeps_oom_flag=habits is PODMAN,
            start_error=str(state.get("Error") or ""),
            restart_count=int(document.get("RestartCount") or 0),
            always_restarts=restart_policy in ("always", "unless-stopped"),
            vanishes=bool(document["HostConfig"].get("AutoRemove")) and not config.get("OpenStdin"),
            stop_signal=_signal_number(config.get("StopSignal") or ""),
            shares_host=mode == "host",
            exposed=read_exposed(port_keys),
            published=published,
            random_ports=_random_ports(network["HostConfig"], published),
            rule_variable=next(filter(_RULE_VARIABLE.fullmatch, variables), ""),
            networks={
                name: attachment["IPAddress"] or f"[{attachment['GlobalIPv6Address']}]"
                for name, attachment in (settings.get("Networks") or {}).items()
                if attachment.get("IPAddress") or attachment.get("GlobalIPv6Address")
            },
            network_of="" if network is document else network["Id"],
            has_lost_network=started_at < unix_time(network["State"].get("StartedAt")),
            started_at=started_at,
            exclusion=exclusion(document),
            doubtful_services=doubtful_services(document, image),
            first_network="bridge" if mode == "default" else mode,
            healthcheck_interval_s=interval_s(document),
            pid=int(state.get("Pid") or 0),
        )
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise ValueError(f"cannot parse the engine's description: {error!r}") from None


def sketch(container_id: str, attributes: Mapping[str, str]) -> Container:
    """Returns a container that is not running, and has only the name and labels in an event's attributes."""
    known = {"Id": container_id, "Name": attributes.get("name", ""), "Config": {"Labels": attributes}}
    return read_container({**known, "State": {"Running": False}, "HostConfig": {}, "NetworkSettings": {}})


def salvage(document: Any, known: Container) -> Container:
    """Returns a sketch() with the name and labels of a description that cannot be parsed. Whatever the description
    lacks is taken from the `known` container."""
    name, labels = known.name, known.labels
    with suppress(KeyError, TypeError, AttributeError):
        name = document["Name"].lstrip("/")
    with suppress(KeyError, TypeError, AttributeError):
        labels = {key: value for key, value in document["Config"]["Labels"].items() if isinstance(value, str)}
    return sketch(known.id, {**labels, "name": name})


def read_exposed(keys: Iterable[str]) -> Exposed:
    """Parses the keys of a container's exposed and published ports.

    Docker keeps a port as the image or the client wrote it, so a key has the form PORT[-LAST][/PROTOCOL]. An entry that
    cannot be used is skipped. A range is never expanded, so its size costs nothing.

    Invariant: an upgrade moves no site to another port. Release 0.6.0 read only keys of the form PORT/tcp, so if
    exactly one port has that form, that port is the default, whatever else the container exposes.
    """
    parsed = {key: ports for key in keys if (ports := _tcp_ports(key))}
    ranges: list[range] = []
    for ports in sorted(parsed.values(), key=lambda ports: ports.start):
        if ranges and ports.start < ranges[-1].stop:
            ranges[-1] = range(ranges[-1].start, max(ranges[-1].stop, ports.stop))
        else:
            ranges.append(ports)
    candidates = list({ports for key, ports in parsed.items() if _is_normalized(key)}) or ranges
    is_unambiguous = len(candidates) == 1 and len(candidates[0]) == 1
    return Exposed(tuple(ranges), candidates[0][0] if is_unambiguous else 0)


def read_published(entries: Mapping[str, Any]) -> dict[int, list[tuple[str, int]]]:
    """Parses NetworkSettings.Ports, and returns the IP addresses and ports on the host by the port in the container."""
    published = {}
    for key, bindings in entries.items():
        # The engines list each published port separately. A range would not tell which binding leads to which port.
        if len(ports := _tcp_ports(key)) != 1 or not (addresses := _host_addresses(bindings)):
            continue
        if _is_normalized(key) or ports[0] not in published:
            published[ports[0]] = addresses
    return published


def _random_ports(
    host_config: Mapping[str, Any], published: Mapping[int, list[tuple[str, int]]]
) -> frozenset[int]:
    """Returns the ports on the host for which the user has named neither a number nor a range. Podman chooses such a
    port once, and then lists it as if the user had named it, so it stays the same in a restart."""
    requested: dict[int, list[range]] = {}
    for key, bindings in (host_config.get("PortBindings") or {}).items():
        if len(ports := _tcp_ports(key)) == 1 and isinstance(bindings, list):
            texts = [str(binding.get("HostPort") or "") for binding in bindings if isinstance(binding, dict)]
            requested.setdefault(ports[0], []).extend(map(_tcp_ports, texts or [""]))
    return frozenset(
        host_port
        for port, bindings in published.items()
        if host_config.get("PublishAllPorts") or not all(requested.get(port, ()))
        for _, host_port in bindings
        if not any(host_port in named for named in requested.get(port, ()))
    )


def _host_addresses(bindings: Any) -> list[tuple[str, int]]:
    """Returns the bindings that have a port on the host. In Docker's routed gateway mode, HostPort is empty."""
    addresses = []
    for binding in bindings if isinstance(bindings, list) else ():
        with suppress(KeyError, TypeError, ValueError):
            if 0 < (port := int(binding["HostPort"])) <= MAX_PORT:
                addresses.append((str(binding["HostIp"] or ""), port))
    return addresses


def _tcp_ports(key: str) -> range:
    """Returns the ports of a key. The range is empty if the key is invalid or has another protocol."""
    numbers, _, protocol = key.partition("/")
    first, is_range, last = numbers.partition("-")
    try:
        start, end = int(first), int(last if is_range else first)
    except ValueError:
        return range(0)
    is_usable = protocol.lower() in ("", "tcp") and start > 0 and end <= MAX_PORT
    return range(start, end + 1) if is_usable else range(0)


def _is_normalized(key: str) -> bool:
    """Returns whether a valid key has the form PORT/tcp."""
    return key.endswith("/tcp") and "-" not in key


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
