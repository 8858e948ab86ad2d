"""Decides when the parts of `kvctl up` start, stop and count as healthy. Pure.

Invariants: once the proxy has started, the failure of a part affects no other part, and the part is restarted until it
works. The member stops last. The host is healthy only while every part has recently reported that it works.

A proxy with --stop-delay waits only if the host stops after SIGTERM, and all other parts then outlast it. It does not
wait when its ports stay open: if it is restarted with new settings, or after SIGHUP, which systemd sends for a restart.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto

MEMBER, SETUP, ANNOUNCER, AGENT, PROXY = "member", "setup", "announcer", "agent", "proxy"
START, TERMINATE, KILL = "start", "terminate", "kill"
INTERRUPT = "interrupt"
"""Like TERMINATE, but the proxy skips its --stop-delay."""
FIRST_DELAY_S, MAX_DELAY_S = 0.1, 10.0
"""The range of the delay before a restart, which doubles with each consecutive failure."""
STABLE_S = 30.0
"""A part that has run for this many seconds is restarted after the shortest delay."""
MEMBER_WAIT_S = 5.0
"""The most seconds that the other parts wait for the member, so that the proxy can start without a quorum."""
HEARTBEAT_S = 1.0
STALLED_S = 4.0
"""A part that has been silent for this many seconds makes the host unhealthy."""
HUNG_S = {PROXY: 10.0, ANNOUNCER: 10.0, AGENT: 30.0, MEMBER: 30.0}
"""The seconds of silence after which a part is killed. A member may be waiting for a slow disk."""
START_HUNG_S = 60.0
"""The same limit for a part that is still starting, which takes long on a host that is booting."""


class State(Enum):
    """The state of a part's process."""

    DOWN = auto()  # It has not started yet, has exited unasked, or was killed.
    RUNNING = auto()
    TERMINATING = auto()  # It has been sent SIGTERM or SIGINT.
    KILLING = auto()  # It has been sent SIGKILL.
    STOPPED = auto()  # It has exited after SIGTERM.


class Readiness(Enum):
    """Which process of a part has reported that it is ready. The report can also arrive after a signal was sent."""

    NONE = auto()
    CURRENT = auto()
    EARLIER = auto()


class Intent(Enum):
    """What the host's settings demand of a part's process."""

    KEEP = auto()
    REPLACE = auto()
    RETIRE = auto()


_STATE_AFTER = {
    START: State.RUNNING,
    TERMINATE: State.TERMINATING,
    INTERRUPT: State.TERMINATING,
    KILL: State.KILLING,
}


class Part:
    """What the supervisor knows about a part."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.state, self.readiness, self.intent = State.DOWN, Readiness.NONE, Intent.KEEP
        self.start_at = self.started_at = self.heard_at = 0.0
        self.delay_s = FIRST_DELAY_S
        self.start_count = 0
        self.problem = ""  # as the part has reported it, or the reason for its last exit
        self.agent_problem: str | None = None  # None until an agent in this process has reported
        self.has_failed = False  # whether the process has exited with an error since it was last ready

    @property
    def is_running(self) -> bool:
        return self.state not in (State.DOWN, State.STOPPED)

    @property
    def is_ready(self) -> bool:
        return self.readiness is Readiness.CURRENT

    @property
    def was_ready(self) -> bool:
        return self.readiness is not Readiness.NONE

    @property
    def is_outdated(self) -> bool:
        return self.intent is not Intent.KEEP

    def condition(self, now: float) -> tuple[str, str]:
        """Returns the part's state, and its problem or ""."""
        if self.state is State.STOPPED:
            return "stopping", ""
        if self.state is State.DOWN:
            return "restarting" if self.start_count else "starting", self.problem
        if self.is_ready and now - self.heard_at >= STALLED_S:
            return "stalled", f"does not respond; it is restarted after {HUNG_S[self.name]:g} s"
        if self.state is State.TERMINATING:
            return "stopping", ""
        problem = self.agent_problem or self.problem
        return "failing" if problem else "ready" if self.is_ready else "starting", problem


class Supervision:
    """Receives the parts' events, and returns the actions that are due. Times are seconds since the supervisor started.
    `is_new` means that the member has no data yet."""

    def __init__(
        self, names: Iterable[str], is_new: bool, log: Callable[[str], None], has_stop_delay: bool = False
    ) -> None:
        self.parts = {name: Part(name) for name in names}
        self.exit_status: int | None = None  # set when stopping begins
        self._is_new, self._log = is_new, log
        self._has_stop_delay = has_stop_delay
        self._delays_stop = False  # whether this stop includes the proxy's delay
        self._waiting_since = 0.0  # when the other parts began to wait for the member
        self._kills_all = self._has_agent_reported = False

    @property
    def is_finished(self) -> bool:
        return self.exit_status is not None and not any(part.is_running for part in self.parts.values())

    @property
    def has_started(self) -> bool:
        """Whether the host serves what it can, so that no failure ends the run anymore."""
        return self.parts[PROXY].was_ready if PROXY in self.parts else self._has_agent_reported

    @property
    def _is_delaying(self) -> bool:
        return self._delays_stop and PROXY in self.parts and self.parts[PROXY].is_running

    def add(self, name: str) -> None:
        """Adds a part, or restarts it with new settings."""
        part = self.parts.setdefault(name, Part(name))
        part.intent = Intent.REPLACE if part.is_running else Intent.KEEP
        part.start_at = 0.0

    def retire(self, name: str) -> None:
        """Stops a part permanently."""
        if (part := self.parts.get(name)) and part.is_running:
            part.intent = Intent.RETIRE
        else:
            self.parts.pop(name, None)

    def actions(self, now: float) -> list[tuple[str, str]]:
        """Returns each due action with the name of its part. The caller reports a failed start with exited()."""
        due = [(action, part) for part in self.parts.values() if (action := self._action(part, now))]
        for action, part in due:
            part.state = _STATE_AFTER[action]
            if action == START:
                part.started_at = part.heard_at = now
                part.start_count += 1
            elif action == KILL and not self._kills_all:
                self._log(
                    f"warning: the {part.name} has not responded for {now - part.heard_at:.0f} s; killing it"
                )
        return [(action, part.name) for action, part in due]

    def _action(self, part: Part, now: float) -> str:
        if not part.is_running:
            return START if self.exit_status is None and self._may_start(part, now) else ""
        if part.state is State.KILLING:
            return ""
        if self._kills_all or now - part.heard_at >= (HUNG_S[part.name] if part.is_ready else START_HUNG_S):
            return KILL
        if part.state is State.TERMINATING:
            return ""
        # An announcer that stops needs the member to keep its instances registered.
        must_wait = part.name == MEMBER and ANNOUNCER in self.parts and self.parts[ANNOUNCER].is_outdated
        if self._is_delaying and part.name != PROXY:
            return ""  # The proxy still serves, so it must still learn of containers that start and stop.
        skips_delay = part.name == PROXY and self._has_stop_delay and not self._delays_stop
        stop = INTERRUPT if skips_delay else TERMINATE
        if part.is_outdated and SETUP not in self.parts and not must_wait:
            return stop
        # The other parts use the member while they stop.
        is_in_use = part.name == MEMBER and sum(other.is_running for other in self.parts.values()) > 1
        return stop if self.exit_status is not None and not is_in_use else ""

    def _may_start(self, part: Part, now: float) -> bool:
        if part.name == ANNOUNCER and AGENT in self.parts:
            return False  # The announcer takes over the agent's work, which only one process may do.
        if part.start_count or part.name == MEMBER:
            return now >= part.start_at
        has_store = (member := self.parts.get(MEMBER)) is None or (member.is_ready and not member.is_outdated)
        if SETUP in self.parts:
            return part.name == SETUP and has_store
        return has_store or now >= self._waiting_since + MEMBER_WAIT_S

    def pause_s(self, now: float) -> float:
        """Returns the most seconds until actions() must be called again."""
        return min(
            [HEARTBEAT_S, *(part.start_at - now for part in self.parts.values() if part.start_at > now)]
        )

    def heard(self, name: str, variables: Mapping[str, str], now: float) -> None:
        """Applies an sd_notify message of a running part. STATUS is its problem, and X_AGENT is that of its agent."""
        part = self.parts[name]
        part.heard_at = now
        if variables.get("READY") == "1" and not part.is_ready:
            part.readiness = Readiness.CURRENT
            part.problem, part.has_failed = "", False
        part.problem = variables.get("STATUS", part.problem)
        if "X_AGENT" in variables:
            part.agent_problem, self._has_agent_reported = variables["X_AGENT"], True

    def exited(self, name: str, status: int, last_line: str, now: float) -> None:
        """Applies the exit of a part. `status` is negative for a signal, and `last_line` is its last output."""
        part = self.parts[name]
        part.state = State.STOPPED if part.state is State.TERMINATING else State.DOWN
        if part.is_ready:
            part.readiness = Readiness.EARLIER
        part.agent_problem = None
        reason = f"exited with status {status}" if status >= 0 else f"was killed by signal {-status}"
        # An existing member or an announcer that cannot start must not stop the proxy, which has its saved state.
        is_essential = name in (PROXY, SETUP) or (name == MEMBER and self._is_new)
        if self.exit_status is not None:
            self._log(f"the {name} has stopped")
        elif part.intent is Intent.RETIRE:
            self._log(f"the {name} has stopped, and is no longer needed")
            del self.parts[name]
        elif part.intent is Intent.REPLACE:
            self._log(f"restarting the {name} with new settings")
            part.intent, part.problem, part.has_failed = Intent.KEEP, "", False
        elif status == 0 and name in (SETUP, MEMBER):
            if name == MEMBER:
                self._log("the member has left the cluster, and is not restarted")
            self._waiting_since = now
            del self.parts[name]
        elif status > 0 and is_essential and not (part.was_ready or self.has_started):
            self._log(f"error: the {name} {reason} while it was starting")
            self.exit_status = 1
        else:
            if now - part.started_at >= STABLE_S:
                part.delay_s = FIRST_DELAY_S
            self._log(f"warning: the {name} {reason}; restarting it in {part.delay_s:g} s")
            part.problem = f"{reason}: {last_line}" if status > 0 and last_line else reason
            part.has_failed = status >= 0
            part.start_at, part.delay_s = now + part.delay_s, min(2 * part.delay_s, MAX_DELAY_S)

    def stop(self, signal_name: str) -> None:
        """Stops the parts in order. A second call ends the proxy's delay if there is one, and otherwise kills them."""
        if self.exit_status is None:
            self.exit_status, self._delays_stop = 0, self._has_stop_delay and signal_name == "SIGTERM"
            effect = "ends the proxy's --stop-delay" if self._is_delaying else "kills all parts"
            self._log(f"{signal_name} received: stopping; a second signal {effect}")
        elif self._is_delaying:
            self._log(f"{signal_name} received: ending the delay; a further signal kills all parts")
            self._delays_stop = False
            if self.parts[PROXY].state is State.TERMINATING:
                self.parts[PROXY].state = State.RUNNING  # so that it gets another signal
        else:
            self._kills_all = True

    def status(self, now: float) -> str:
        """Returns "starting", "ready", "unhealthy" or "stopping"."""
        if self.exit_status is not None:
            return "stopping"
        states = {part.condition(now)[0] for part in self.parts.values()} - {"ready"}
        return "ready" if not states else "starting" if states == {"starting"} else "unhealthy"

    def summary(self, now: float) -> str:
        """Returns "ready", "stopping", or a line that names the parts that do not work."""
        if (status := self.status(now)) in ("ready", "stopping"):
            return status
        return "waiting for: " + ", ".join(
            name for name, part in self.parts.items() if part.condition(now)[0] != "ready"
        )
