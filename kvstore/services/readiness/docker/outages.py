"""Explains why a labeled container that should be running has no instance. Pure."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.services.readiness.docker.description import Container, Phase

STOP_STATUSES = {0, 130, 137, 143}
"""The usual exit statuses after `docker stop`: success, and death by SIGINT, SIGKILL or SIGTERM."""


class Outage(NamedTuple):
    reason: str
    may_be_intended: bool = False  # If so, the outage is a problem only while a site is not served.


def outage_of(container: Container, was_stopped: bool | None, program: str) -> Outage | None:
    """Returns None if the container is running, or has ended as it was meant to. `was_stopped` tells whether a user
    caused the container's exit, and is None if the announcer did not see the exit. `program` is the
    engine's command."""
    name, status = container.name, container.exit_code
    if container.phase is Phase.RUNNING:
        return None
    if container.phase is Phase.PAUSED:
        return Outage(f"it is paused: run `{program} unpause {name}`")
    if container.phase is Phase.STOPPING:
        reason = f"it has received a stop signal; unless it is stopping, run `{program} restart {name}`"
        return Outage(reason, may_be_intended=True)
    if container.phase is Phase.RESTARTING:
        return Outage(
            f"it exited with status {status}, and {program.title()} is restarting it: see `{program} logs {name}`"
        )
    if container.start_error:
        reason = f"{program.title()} cannot start it ({container.start_error}): start or remove it"
        return Outage(reason, may_be_intended=not container.always_restarts)
    if was_stopped or status == 0:
        return None
    if was_stopped is None and (container.always_restarts or status in STOP_STATUSES):
        return None
    reason = f"it exited with status {status}: see `{program} logs {name}`, then start or remove it"
    return Outage(reason, may_be_intended=was_stopped is None)
