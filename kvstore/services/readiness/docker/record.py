"""Holds all that is known about one container, and applies the engine's events and descriptions to it. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from kvstore.services.readiness.docker.description import Container, Phase, sketch
from kvstore.services.readiness.docker.habits import Event
from kvstore.services.readiness.docker.healthcheck import Health, Verdict
from kvstore.services.readiness.docker.labels import Labels

# SIGINT, SIGKILL and SIGTERM. Other signals count only if they are the container's StopSignal, because
# their effect depends on the program: SIGQUIT, for example, does not stop Java.
STOP_SIGNALS = {"2", "9", "15"}
PHASE_AFTER = {"die": Phase.EXITED, "stop": Phase.EXITED, "pause": Phase.PAUSED}
HEALTH_AFTER = {
    "health_status: healthy": Health(),
    # The next poll shows when the failed probe began.
    "health_status: unhealthy": Health(Verdict.UNHEALTHY, may_change_silently=True),
}


@dataclass(slots=True)
class Run:
    """What the announcer has observed since a container's last start, and no description shows."""

    signals: set[str] = field(default_factory=set)  # all, because the stop signal may not be known yet
    was_stopped: bool | None = None  # whether a user caused the exit; None unless the exit was seen
    listening_since: float | None = None  # a Unix time; None until the application has been seen to listen
    gap_since: float = 0.0  # the Unix time at which its predecessor stopped, if that was recent
    poll_until: float = 0.0  # the Unix time until which a probe's result is expected
    probed_at: float = 0.0  # the Unix time of the last sign of a probe before the application listened
    duration_s: float = 0.0  # set at the exit, if the start is known
    veths: dict[str, str] = field(default_factory=dict)  # the interfaces found so far, by endpoint ID


@dataclass(slots=True)
class Record:
    """One container. Until `is_described`, `container` is only a sketch()."""

    container: Container
    version: int = 0  # the number of the container's last event among all events
    run: Run = field(default_factory=Run)
    image: dict[str, Any] | None = None  # the description of its image, which never changes
    error: str = ""  # why there is no description
    is_described: bool = False
    is_confirmed: bool = False  # false again while the engine or the inspection fails
    is_removed: bool = False  # If so, the record only preserves a crash for the status.
    follows_crash: bool = False  # whether it has the name of such a container
    is_readdressed: bool = False  # whether its network has changed since the description
    is_listed_as_exited: bool = False
    may_lack_events: bool = False  # whether the event stream was interrupted since the description
    # The result of parsing each label prefix for a service name, or the error. A new description discards them.
    drafts: dict[tuple[str, str], Labels | str] = field(default_factory=dict)

    @property
    def is_running(self) -> bool:
        return self.container.phase is Phase.RUNNING

    @property
    def subject(self) -> str:
        """The container's name for messages, or its short ID if the engine has not reported the name."""
        return self.container.name or self.container.id[:12]

    @property
    def has_failed_early(self) -> bool:
        """Whether the latest probe has failed, but began before the application listened."""
        return self.container.health.failed_at < (self.run.listening_since or 0)

    def needs_polling(self, now: float) -> bool:
        """Returns whether a HEALTHCHECK result that matters can appear without an event."""
        return self.container.health.may_change_silently or self.has_failed_early or now < self.run.poll_until

    def apply_event(self, event: Event, now: float) -> None:
        container, run = self.container, self.run
        if not container.services and not self.is_described:
            container = sketch(container.id, event.attributes)
        elif not self.is_described:  # After a rename, another container may take the old name.
            container = replace(container, name=event.attributes.get("name", container.name))
        if event.action == "start":
            self.run = Run(poll_until=run.poll_until)  # A probe can be reported before the start.
        elif event.action == "kill" and event.attributes.get("signal"):
            run.signals.add(str(event.attributes["signal"]))
        elif event.action == "stop":
            run.was_stopped = True
        elif event.action == "die":
            if run.was_stopped is None:
                run.was_stopped = event.implies_stop or self._is_signaled(container)
                run.duration_s = now - (container.started_at or now)
            run.signals.clear()
            if event.exit_code is not None:
                container = replace(container, exit_code=event.exit_code)
        elif event.action in HEALTH_AFTER:
            container = replace(container, health=HEALTH_AFTER[event.action])
        self.update(replace(container, phase=PHASE_AFTER.get(event.action, container.phase)))

    def apply_list_entry(self, entry: Mapping[str, Any]) -> None:
        """Takes the name and labels from the engine's list, so that a failed inspection can be reported with them."""
        if not self.is_described:
            # A legacy link adds a name of the form /OTHER/ALIAS.
            names = (name.lstrip("/") for name in entry.get("Names") or ())
            name = next((name for name in names if "/" not in name), self.container.name)
            self.update(
                replace(self.container, name=name, labels=entry.get("Labels") or self.container.labels)
            )

    def apply_description(self, container: Container) -> None:
        if self.is_described and container.started_at != self.container.started_at:
            # The observed signals belong to the new run, unless its start event was lost.
            self.run = Run() if self.may_lack_events else replace(self.run, listening_since=None)
        self.is_described, self.is_confirmed, self.error = True, True, ""
        self.is_removed = self.is_readdressed = self.may_lack_events = False
        self.update(container)

    def update(self, container: Container) -> None:
        """Replaces `container` if it differs. A stop signal counts until the next start."""
        if container.phase is Phase.RUNNING and self._is_signaled(container):
            container = replace(container, phase=Phase.STOPPING)
        if container != self.container:
            self.container, self.drafts = container, {}

    def _is_signaled(self, container: Container) -> bool:
        return not self.run.signals.isdisjoint({*STOP_SIGNALS, container.stop_signal})
