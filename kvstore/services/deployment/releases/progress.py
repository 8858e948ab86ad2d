"""Decides whether the new replicas and workers have started. Pure. Times are seconds of a monotonic clock."""

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.services.deployment.releases.containers import Container
from kvstore.services.deployment.releases.state import Traffic, responds

STABLE_S = 2.0
"""The seconds for which a replica must stay ready, as in `kvctl services switch`."""
WORKER_S = 5.0
"""The seconds for which a worker must stay up. Most mistakes in its settings end it sooner."""
RESTARTS_MAX = 2
"""How often a starting replica may crash, as it does while its database starts."""


class Obstacle(NamedTuple):
    """Why a container cannot be relied on yet."""

    container: Container
    reason: str
    is_final: bool = False

    def __str__(self) -> str:
        return f"{self.container} {self.reason}"


class Replicas:
    """Remembers since when each instance has been ready."""

    def __init__(self) -> None:
        self._ready_at: dict[tuple[bytes, int], float] = {}

    def obstacles(self, containers: Sequence[Container], traffic: Traffic, now: float) -> list[Obstacle]:
        ready = [(one.key, one.since_ms) for one in traffic.instances if responds(one)]
        self._ready_at = {each: self._ready_at.get(each, now) for each in ready}
        return [found for one in containers if (found := self._obstacle(one, traffic, now))]

    def _obstacle(self, container: Container, traffic: Traffic, now: float) -> Obstacle | None:
        instances = [one for one in traffic.instances if one.container_id == container.id]
        failing = [one for one in instances if not responds(one)]
        if container.is_stopped:
            return Obstacle(container, f"has exited with status {container.exit_code}", is_final=True)
        if failing or len(instances) < len(container.declared):
            if container.restart_count > RESTARTS_MAX:
                return Obstacle(container, "keeps crashing", is_final=True)
            if failing:
                return Obstacle(container, f"is not ready: {failing[0].answer or failing[0].state}")
            return Obstacle(container, "is not announced; `kvctl status` on that host gives the reason")
        if any(now < self._ready_at[one.key, one.since_ms] + STABLE_S for one in instances):
            return Obstacle(container, f"has not yet been ready for {STABLE_S:g} s")
        return None


def worker_obstacles(
    first: Sequence[Container], present: Sequence[Container], elapsed_s: float
) -> list[Obstacle]:
    """Compares a host's workers with their state just after Compose had started them."""
    by_id, obstacles = {one.id: one for one in present}, []
    for before in first:
        now = by_id.get(before.id)
        if now is None or now.status != "running" or now.restart_count > before.restart_count:
            obstacles.append(Obstacle(before, "does not stay up", is_final=True))
        elif now.health not in ("", "healthy"):
            obstacles.append(Obstacle(now, "is not healthy", is_final=now.health == "unhealthy"))
        elif elapsed_s < WORKER_S:
            obstacles.append(Obstacle(now, f"has not yet run for {WORKER_S:g} s"))
    return obstacles
