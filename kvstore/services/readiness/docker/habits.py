"""Describes how Podman differs from Docker, and translates the events of both into one form. Pure."""

from collections.abc import Mapping
from typing import Any, NamedTuple

TERMINATED_STATUS = 143  # after death by SIGTERM
STOP_STATUSES = {0, 130, 137, TERMINATED_STATUS}
"""The usual exit statuses after `docker stop`: success, and death by SIGINT, SIGKILL or SIGTERM."""
_PODMAN_ACTIONS = {"died": "die", "cleanup": "die", "remove": "destroy"}


class Habits(NamedTuple):
    """The behavior of a kind of engine. The defaults describe Docker."""

    program: str = "docker"  # the engine's command, for use in advice
    first_probe_s: float = 0.0  # If the engine probes at each start, that probe begins within this time.
    start_interval_s: float | None = 0.0  # the default StartInterval; None if the engine ignores that setting
    has_unique_veths: bool = True  # whether the names of interfaces are never reused
    reports_stops: bool = True
    has_pods: bool = False
    has_real_host_network: bool = False  # whether `--network host` leaves a rootless engine's namespace


DOCKER = Habits()
PODMAN = Habits(
    "podman",
    first_probe_s=2.0,
    start_interval_s=None,
    has_unique_veths=False,
    reports_stops=False,
    has_pods=True,
    has_real_host_network=True,
)


class Event(NamedTuple):
    """An event of a container. `action` is Docker's name for it, or "network" for a change of its networks."""

    container_id: str
    action: str
    attributes: Mapping[str, str]  # including the container's labels
    exit_code: int | None = None
    implies_stop: bool = False  # whether an exit counts as deliberate although no signal was reported
    precedes_result: bool = False  # whether the engine is about to record a probe's result silently


def read_habits(version: Mapping[str, Any]) -> Habits:
    """Parses the response to GET /version."""
    if any(part.get("Name") == "Podman Engine" for part in version.get("Components") or ()):
        return PODMAN
    is_docker_25 = [*map(int, version["ApiVersion"].split("."))] >= [1, 44]
    return Habits(start_interval_s=5.0) if is_docker_25 else DOCKER


def read_event(event: Mapping[str, Any], habits: Habits) -> Event | None:
    """Parses a line of GET /events. Returns None unless the event concerns a container."""
    actor, action = event.get("Actor") or {}, str(event.get("Action"))
    actor_id, attributes = actor.get("ID"), actor.get("Attributes") or {}
    if event.get("Type") == "network" and action in ("connect", "disconnect"):
        # Podman's actor is the container, and Docker's is the network.
        return Event(str(attributes.get("container") or actor_id), "network", {})
    if event.get("Type") != "container" or not actor_id:
        return None
    code = int(text) if (text := str(attributes.get("exitCode"))).isdecimal() else None
    # After `podman stop`, the exit status can be the only trace of the signal.
    implies_stop = not habits.reports_stops and code in STOP_STATUSES
    # Podman 4.3 sends these events when a probe begins and ends, and records the result after both.
    is_probe = action in ("health_status", "exec_died")
    return Event(actor_id, _PODMAN_ACTIONS.get(action, action), attributes, code, implies_stop, is_probe)
