"""Raises this member's NOSPACE alarm when its quota is reached, and disarms it when there is space again.

The alarm is replicated: while it is active, every member rejects writes that need space. In etcd the alarm stays active
until an operator disarms it, even after compaction or deletes have freed space (etcd issue 9992). With `auto_disarm`,
the alarm is disarmed once usage has stayed below 90% of the quota for a second. Each member disarms its own alarm, and
the leader disarms the alarms of removed members.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore import log
from kvstore.member.commands import Kind, own_command
from kvstore.member.replication.driver import Driver
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import AlarmRequest, AlarmType

DISARM_AFTER_S = 1.0  # how long there must be enough free space


@dataclass(eq=False, repr=False)
class SpaceAlarm:
    """Measures the space in use on every tick, and proposes raising or disarming the NOSPACE alarm."""

    driver: Driver
    machine: StateMachine
    auto_disarm: bool
    _has_room_since: float | None = None
    _is_proposing: bool = False
    _waiting: list[Callable[[], None]] = field(default_factory=list)
    """The callbacks of rejected writes, whose responses wait until the alarm is raised."""

    def tick(self, now: float) -> None:
        machine, own_id = self.machine, self.driver.member_id
        machine.space.measure()
        space = machine.space
        is_full, has_room = space.is_full, space.has_room
        space.forget_refusal()
        if not has_room:
            self._has_room_since = None
        elif self._has_room_since is None:
            self._has_room_since = now
        if self._is_proposing:
            return
        alarmed_ids = self._alarmed_members()
        if is_full and own_id not in alarmed_ids:
            self._raise_alarm()
        elif self.auto_disarm and alarmed_ids:
            if (
                own_id in alarmed_ids
                and self._has_room_since is not None
                and now - self._has_room_since >= DISARM_AFTER_S
            ):
                log.warn("alarm disarmed", alarm="NOSPACE", used_bytes=space.used, quota_bytes=space.quota)
                self._propose(AlarmRequest.DEACTIVATE, own_id)
            elif self.driver.is_leader:
                # Disarm one alarm per tick. An alarm with ID 0 names no member, so it is left alone.
                for removed_id in sorted(alarmed_ids - machine.cluster.members.keys() - {0})[:1]:
                    self._propose(AlarmRequest.DEACTIVATE, removed_id)

    def raise_if_full(self, done: Callable[[], None]) -> None:
        """Called when a write was rejected for lack of space. Raises the alarm if needed, and calls done() when the
        alarm is active or could not be raised."""
        self.machine.space.measure()
        if self._alarmed_members() or not self.machine.space.is_full:
            done()
            return
        self._waiting.append(done)
        if not self._is_proposing:
            self._raise_alarm()

    def _alarmed_members(self) -> set[int]:
        """Returns the ids of the members with an active alarm."""
        return {alarm.memberID for alarm in self.machine.alarms if alarm.alarm == AlarmType.NOSPACE}

    def _raise_alarm(self) -> None:
        own_id, space = self.driver.member_id, self.machine.space
        log.warn(
            "alarm raised",
            alarm="NOSPACE",
            used_bytes=space.used,
            quota_bytes=space.quota,
            member=f"{own_id:x}",
        )
        self._propose(AlarmRequest.ACTIVATE, own_id)

    def _propose(self, action: AlarmRequest.AlarmAction, member_id: int) -> None:
        """Proposes an alarm change. If the proposal fails and the change is still needed, a later tick retries."""
        self._is_proposing = True
        request = AlarmRequest(action=action, memberID=member_id, alarm=AlarmType.NOSPACE)

        def done(outcome: Outcome) -> None:
            self._is_proposing = False
            waiting, self._waiting = self._waiting, []
            for callback in waiting:
                if action == AlarmRequest.ACTIVATE:
                    log.contained(callback)
                else:  # the write was rejected while the alarm was being disarmed
                    log.contained(self.raise_if_full, callback)

        self.driver.enqueue(*own_command(Kind.ALARM, request.SerializeToString()), done)
