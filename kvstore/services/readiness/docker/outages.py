"""Remembers the labeled containers that have crashed or are paused, which have no instance to show the reason. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from kvstore.services.readiness.docker.description import Container
from kvstore.services.readiness.docker.labels import routes_of, service_prefixes

OUTAGES_MAX = 100


class Outage(NamedTuple):
    name: str
    routes: list[str]
    problem: str


class Outages(dict[str, Outage]):
    """The latest outages, by container ID."""

    def apply_state(self, container: Container, state: Mapping[str, Any]) -> None:
        """Applies the State of a container's description, because an outage may have begun before the first event."""
        if state.get("Paused") or state.get("Restarting"):
            attributes = {
                **container.labels,
                "name": container.name,
                "exitCode": str(state.get("ExitCode", 0)),
            }
            self.apply_event(
                container.id, "pause" if state.get("Paused") else "die", attributes, was_stopped=False
            )

    def apply_event(
        self, container_id: str, kind: str, attributes: Mapping[str, str], *, was_stopped: bool
    ) -> None:
        """Applies an event, whose attributes include the labels. `was_stopped` tells of an earlier stop signal."""
        if kind not in ("start", "stop", "unpause", "destroy", "die", "pause"):
            return
        self.pop(container_id, None)
        if not service_prefixes(attributes) or attributes.get("com.docker.compose.oneoff") == "True":
            return
        name, status = attributes.get("name", container_id[:12]), attributes.get("exitCode", "0")
        if kind == "pause":
            problem = f"it is paused: run `docker unpause {name}`"
        elif kind == "die" and status != "0" and not was_stopped:
            problem = f"it exited with status {status}: see `docker logs {name}`, then start or remove it"
        else:
            return
        self[container_id] = Outage(name, routes_of(attributes), problem)
        if len(self) > OUTAGES_MAX:
            del self[next(iter(self))]
