"""Interprets the results of a container's HEALTHCHECK. Pure.

Docker's summary (State.Health.Status) is not enough. It stays "starting" while probes fail during the start period, and
it is "unhealthy" from a pause until the next probe passes. Docker sends an event only if a probe changes the summary.
"""

import math
from collections.abc import Mapping
from datetime import datetime
from enum import Enum, auto
from typing import Any, NamedTuple

from kvstore.services.readiness.docker.habits import Habits

DEFAULT_RETRIES = 3
DEFAULT_INTERVAL_S = 30.0


class Verdict(Enum):
    """What all results of the HEALTHCHECK have shown since the container started."""

    HEALTHY = auto()  # also if there is no HEALTHCHECK
    NO_RESULT = auto()
    ONLY_FAILURES = auto()
    UNHEALTHY = auto()


class Health(NamedTuple):
    """The state of a HEALTHCHECK. Further passing probes leave it unchanged."""

    verdict: Verdict = Verdict.HEALTHY
    may_change_silently: bool = False  # whether a probe can change the verdict without an event
    failed_at: float = math.inf  # the Unix time at which the latest probe began, if it has failed
    pause_s: float = math.inf  # between that probe and the next
    due_at: float = math.inf  # the Unix time of that next probe


def interval_s(document: Mapping[str, Any]) -> float:
    """Returns the regular time between the probes of a container."""
    return _setting(document, "Interval") / 1e9 or DEFAULT_INTERVAL_S


def read_health(document: Mapping[str, Any], habits: Habits) -> Health:
    """Parses the health in a container's description."""
    health = document["State"].get("Health") or {}
    if health.get("Status") not in ("starting", "unhealthy"):
        return Health()
    retries, log = _setting(document, "Retries") or DEFAULT_RETRIES, health.get("Log") or ()
    # The log also has results from before the container's last start.
    started_at = unix_time(document["State"].get("StartedAt"))
    exit_codes = [result["ExitCode"] for result in log if unix_time(result["Start"]) >= started_at]
    if health.get("FailingStreak", 0) >= retries:
        verdict = Verdict.UNHEALTHY
    elif 0 in exit_codes[-retries:] or not exit_codes:
        return Health(Verdict.HEALTHY if exit_codes else Verdict.NO_RESULT, may_change_silently=True)
    else:
        verdict = Verdict.ONLY_FAILURES
    is_silent = health["Status"] == "starting" or verdict is not Verdict.UNHEALTHY
    if not log or not log[-1]["ExitCode"]:
        return Health(verdict, is_silent)
    ended_at, pause_s = unix_time(log[-1].get("End")), interval_s(document)
    is_in_start_period = ended_at < started_at + _setting(document, "StartPeriod") / 1e9
    if is_in_start_period and habits.start_interval_s is not None:
        pause_s = _setting(document, "StartInterval") / 1e9 or habits.start_interval_s or pause_s
    return Health(verdict, is_silent, unix_time(log[-1]["Start"]), pause_s, ended_at + pause_s)


def unix_time(text: str | None) -> float:
    """Parses one of the engine's timestamps. Returns 0 if the timestamp is missing."""
    return datetime.fromisoformat(text).timestamp() if text else 0.0


def _setting(document: Mapping[str, Any], name: str) -> int:
    return (document["Config"].get("Healthcheck") or {}).get(name) or 0
