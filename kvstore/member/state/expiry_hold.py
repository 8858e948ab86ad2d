"""Postpones the expiry of announced instances while their silence is no evidence of their death. Pure, and used only on
the leader. Times are seconds of the lease clock.

mass silence         If most hosts are late, the network or the store has probably failed. No instance expires while
                     the silence lasts, and for as long again.
a host returns       The hosts that are still missing may be in the same queue. All instances get PER_HOST_S more.
an instance returns  One address may stand for many hosts, behind NAT or a proxy. Its instances get PER_INSTANCE_S more.

A *host* is the address from which announcers connect. An instance *returns* when it reconnects or renews late. A hold
outlasts its cause by at most AHEAD_S. Only a mass silence holds an instance whose announcer has probably exited.
Ordinary leases are never held, because a client may be waiting for a lock.
"""

from __future__ import annotations

import math
from typing import Final

from kvstore.member.state.sessions import host_of

SILENT_HOSTS_MIN: Final = 3
"""The least number of late hosts in a mass silence. Two hosts often fail together."""
CHECK_INTERVAL_S: Final = 0.05
"""The least number of seconds between two counts of the late hosts."""
AHEAD_S: Final = 5.0
"""The most seconds by which a hold outlasts its cause. They cover an announcer's pause between two attempts."""
PER_HOST_S: Final = 0.1
RECONNECT_INTERVAL_S: Final = 1.0
"""A host's reconnections count once in this many seconds. It therefore takes ten hosts to keep up a hold."""
LATE_RENEWAL_INTERVAL_S: Final = 30.0
"""A host's late renewals count once in this many seconds, because a lossy link causes them continually."""
PER_INSTANCE_S: Final = 0.02
LATE_MARGIN_S: Final = 0.25
"""The seconds by which a renewal may be overdue before it counts as late."""


def late_after_s(ttl_ms: int) -> float:
    """Returns the seconds after a renewal at which the next one is late. Announcers pause for up to 1.1 thirds of the
    TTL. The result is below half of the TTL, so all hosts are late before the first lease expires in an outage."""
    ttl_s = ttl_ms / 1000
    return 1.1 * ttl_s / 3 + min(LATE_MARGIN_S, ttl_s / 8)


class _Host:
    """The instances that renew from one address."""

    def __init__(self) -> None:
        self.instances: dict[int, _Instance] = {}  # by lease ID
        self.heard_at = -math.inf
        # When a reconnection and a late renewal last postponed the expiry of all hosts.
        self.reconnected_at = -math.inf
        self.renewed_late_at = -math.inf
        self.held_until = -math.inf
        self.late_after_s = 0.0  # the least value of all instances, or 0 if it must be computed again

    def is_late(self, now: float) -> bool:
        """Returns whether a renewal is overdue, and no instance of the host has renewed in its place."""
        if not self.late_after_s:
            self.late_after_s = min([instance.late_after_s for instance in self.instances.values()])
        return now > self.heard_at + self.late_after_s


class _Instance:
    """The latest sign of life of one instance."""

    def __init__(self, session: int, ttl_ms: int, host: _Host) -> None:
        self.session = session
        self.ttl_ms = ttl_ms
        self.host = host
        self.late_after_s = late_after_s(ttl_ms)
        self.late_at = math.inf
        # A delayed request may come from a stream that its announcer has given up, and closes within one TTL.
        self.may_close_until = -math.inf


class ExpiryHold:
    """Decides for how long an overdue instance stays. `max_s` is the most seconds beyond its deadline.
    `is_inherited` says that the previous leader was holding instances."""

    def __init__(self, max_s: float = 0.0, *, is_inherited: bool = False) -> None:
        self.is_inherited = is_inherited and max_s > 0
        self._max_s = max_s
        self._instances: dict[int, _Instance] = {}  # by lease ID
        self._hosts: dict[int, _Host] = {}
        self._limits: dict[int, float] = {}  # for each held lease, when it expires at the latest
        self._returns_until = -math.inf  # the end of the hold that returning hosts have caused
        self._silence_until = -math.inf  # the end of the hold that a mass silence has caused
        self._silent_since = math.inf
        self._checked_at = -math.inf

    @property
    def held_count(self) -> int:
        """The number of instances that are past their deadline and held."""
        return len(self._limits)

    def heard(self, lease_id: int, session: int, ttl_ms: int, now: float) -> None:
        """Records that an instance was announced or renewed."""
        self._limits.pop(lease_id, None)
        instance = self._instances.get(lease_id)
        has_reconnected = instance is not None and instance.session != session
        is_late = instance is not None and not has_reconnected and now > instance.late_at
        if instance is None or instance.session != session or instance.ttl_ms != ttl_ms:
            instance = self._track(lease_id, session, ttl_ms)
        host = instance.host
        instance.late_at, host.heard_at = now + instance.late_after_s, now
        if has_reconnected or is_late or now < self._silence_until:
            instance.may_close_until = now + ttl_ms / 1000
        if not (has_reconnected or is_late):
            return
        # The returning instance has a full TTL anyway, so a host that dies now is not held by its own returns.
        host.held_until = min(max(host.held_until, now) + PER_INSTANCE_S, now + min(AHEAD_S, ttl_ms / 1000))
        if is_late and now >= host.renewed_late_at + LATE_RENEWAL_INTERVAL_S:
            host.renewed_late_at = now
        elif has_reconnected and now >= host.reconnected_at + RECONNECT_INTERVAL_S:
            host.reconnected_at = now
        else:
            return
        self._returns_until = min(max(self._returns_until, now) + PER_HOST_S, now + AHEAD_S)

    def inherit(self, lease_id: int, session: int, ttl_ms: int, now: float) -> None:
        """Keeps holding an instance whose stream may have closed because of the silence that caused the hold."""
        self.heard(lease_id, session, ttl_ms, now)
        self._limits[lease_id] = now + ttl_ms / 1000 + self._max_s

    def _track(self, lease_id: int, session: int, ttl_ms: int) -> _Instance:
        host = self._hosts.get(host_of(session)) or _Host()
        self._untrack(lease_id)
        self._hosts[host_of(session)] = host
        instance = self._instances[lease_id] = host.instances[lease_id] = _Instance(session, ttl_ms, host)
        host.late_after_s = 0.0
        return instance

    def _untrack(self, lease_id: int) -> None:
        instance = self._instances.pop(lease_id, None)
        if instance is not None:
            host = instance.host
            del host.instances[lease_id]
            host.late_after_s = 0.0
            if not host.instances:
                del self._hosts[host_of(instance.session)]

    def disconnected(self, lease_id: int, now: float) -> None:
        """Records that an instance's stream has closed. Unless the instance is late or has just returned, its
        announcer has probably exited, and its silence says nothing about the network."""
        instance = self._instances.get(lease_id)
        if instance is not None and instance.may_close_until < now <= instance.late_at:
            self._untrack(lease_id)

    def forget(self, lease_id: int) -> None:
        """Records that an instance was removed."""
        self._limits.pop(lease_id, None)
        self._untrack(lease_id)

    def check(self, now: float) -> None:
        """Counts the late hosts. This must be called regularly, and before extended_deadline()."""
        if now < self._checked_at + CHECK_INTERVAL_S:
            return
        self._checked_at = now
        late_count = 0
        for host in self._hosts.values():
            late_count += host.is_late(now)
        if late_count >= SILENT_HOSTS_MIN and 2 * late_count > len(self._hosts):
            self._silent_since = min(self._silent_since, now)
            ahead_s = min(LATE_MARGIN_S + now - self._silent_since, AHEAD_S)
            self._silence_until = max(self._silence_until, now + ahead_s)
        else:
            self._silent_since = math.inf

    def extended_deadline(self, lease_id: int, deadline: float, now: float) -> float:
        """Returns the new deadline of an overdue instance. The instance expires unless the result is after `now`."""
        instance = self._instances.get(lease_id)
        until = self._silence_until
        if instance is not None:
            until = max(until, self._returns_until, instance.host.held_until)
        limit = self._limits.pop(lease_id, deadline + self._max_s)
        if min(until, limit) <= now:
            return deadline
        self._limits[lease_id] = limit
        return min(until, limit)
