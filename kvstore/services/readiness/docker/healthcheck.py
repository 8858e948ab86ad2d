"""Interprets the results of a container's HEALTHCHECK. Pure.

Docker's summary (State.Health.Status) is not enough. It stays "starting" while probes fail during the start period, and
it is "unhealthy" from a pause until the next probe passes. Docker sends an event only if a probe changes the summary.

Invariant: a failure counts only if the application was already listening when the probe began (listeners.py).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import datetime
from enum import Enum
from typing import Any, NamedTuple

from kvstore.services.readiness.checks.probe import CheckTarget
from kvstore.shared.instance import State

DEFAULT_RETRIES = 3
START_PROBE_S = 2.0
"""Podman begins its first probe within this many seconds of a container's start."""


class AwaitedListener(NamedTuple):
    """A port on which one run of a container has not been seen to listen yet."""

    container_id: str
    started_at: datetime
    address: str
    target: CheckTarget


class Verdict(Enum):
    """What the HEALTHCHECK has shown since the container started, with the instance's state and the reason for it."""

    HEALTHY = State.READY, ""  # also if there is no HEALTHCHECK
    NO_RESULT = State.STARTING, "the container's HEALTHCHECK has not passed yet"
    ONLY_FAILURES = State.STARTING, "the container's HEALTHCHECK has failed, and has not passed yet"
    UNHEALTHY = State.FAILED, "the container's HEALTHCHECK fails"

    def __init__(self, state: State, reason: str) -> None:
        self.state, self.reason = state, reason


EVENT_VERDICTS = {"healthy": Verdict.HEALTHY, "unhealthy": Verdict.UNHEALTHY}
"""The verdicts that a health_status event proves, because only a probe causes the event."""


def read_verdict(document: Mapping[str, Any]) -> Verdict:
    """Returns the verdict for a container's description."""
    health = _health(document)
    if health.get("Status") not in ("starting", "unhealthy"):
        return Verdict.HEALTHY
    retries = (document["Config"].get("Healthcheck") or {}).get("Retries") or DEFAULT_RETRIES
    if health.get("FailingStreak", 0) >= retries:
        return Verdict.UNHEALTHY
    # The log also has results from before the container's last start.
    exit_codes = [
        result["ExitCode"]
        for result in health.get("Log") or ()
        if datetime.fromisoformat(result["Start"]) >= datetime.fromisoformat(document["State"]["StartedAt"])
    ]
    if 0 in exit_codes[-retries:]:
        return Verdict.HEALTHY
    return Verdict.ONLY_FAILURES if exit_codes else Verdict.NO_RESULT


def last_failure_at(document: Mapping[str, Any]) -> float:
    """Returns the Unix time at which the latest probe began if it has failed, and otherwise math.inf."""
    results = _health(document).get("Log")
    if not results or not results[-1]["ExitCode"]:
        return math.inf
    return datetime.fromisoformat(results[-1]["Start"]).timestamp()


def may_change_silently(document: Mapping[str, Any]) -> bool:
    """Returns whether a probe can change the container's verdict without changing the summary."""
    summary, verdict = _health(document).get("Status"), read_verdict(document)
    return verdict is not Verdict.UNHEALTHY if summary == "unhealthy" else summary == "starting"


def _health(document: Mapping[str, Any]) -> Mapping[str, Any]:
    return document["State"].get("Health") or {}
