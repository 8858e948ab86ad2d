"""Reports an expiry hold (state/expiry_hold.py) in the leader's log, and to the other members for their status."""

import math
import struct
from collections.abc import Callable
from typing import Final

from kvstore import log
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from raft import membership

_COUNT: Final = struct.Struct(">I")
_NONE_OVERDUE: Final = b""
"""Follows a count of 0 if there is a hold nevertheless. A member of 0.9.0 ignores it."""
NOTICE_VALID_TICKS: Final = 10
"""The number of heartbeat intervals for which a follower believes the leader's count."""


class HoldReport:
    """Provides the number of held instances on every member."""

    def __init__(self, driver: Driver, peers: PeerTransport, *, now: Callable[[], float]) -> None:
        self._driver = driver
        self._peers = peers
        self._now = now
        self.held_count = 0
        """The number of instances that the leader keeps beyond their deadline."""
        self.was_holding = False
        """Whether the latest known leader had a hold, even without an overdue instance. Unlike `held_count`, it
        outlasts an election."""
        self.late_hosts: list[int] = []
        """The late hosts of the latest hold. A new leader has no leases of those whose instances were replaced."""
        self.on_roll_call: Callable[[], None] = lambda: None
        """Is called on every member when the leader must find out which announcers are alive."""
        self._has_called_roll = False
        self._valid_ticks = 0
        self._held_since = math.inf  # on the leader

    def tick(self) -> None:
        """Publishes the leader's count. This must be called once per heartbeat interval."""
        driver = self._driver
        lessor = driver.machine.lessor
        is_leading = driver.is_leader and lessor.leading
        count = lessor.hold.held_count if is_leading else 0
        self._log(count)
        needs_roll_call = is_leading and lessor.hold.needs_roll_call
        if needs_roll_call and not self._has_called_roll:
            for peer in membership.peers(driver.node.conf, driver.member_id):
                self._peers.notify(peer, PeerMessage.ROLL_CALL, b"")
            self.on_roll_call()
        self._has_called_roll = needs_roll_call
        if is_leading:
            is_holding = count > 0 or lessor.hold.is_silence_held
            if is_holding or self.was_holding:
                self.late_hosts = lessor.hold.late_hosts() if is_holding else []
                hosts = b"".join([_COUNT.pack(host) for host in self.late_hosts])
                for peer in membership.peers(driver.node.conf, driver.member_id):
                    self._peers.notify(peer, PeerMessage.LATE_HOSTS, hosts)
                    self._peers.notify(peer, PeerMessage.HELD_INSTANCES, _COUNT.pack(count))
                    if is_holding and not count:
                        self._peers.notify(peer, PeerMessage.HELD_INSTANCES, _NONE_OVERDUE)
            self.held_count, self.was_holding, self._valid_ticks = count, is_holding, 0
        elif self._valid_ticks:
            self._valid_ticks -= 1
        else:
            self.held_count = 0

    def _log(self, count: int) -> None:
        if count and self._held_since == math.inf:
            self._held_since = self._now()
            log.warn(
                "expiry hold: holding overdue instances, because many hosts are silent or reconnecting",
                count=count,
            )
        elif not count and self._held_since < math.inf:
            log.info(
                "expiry hold: stopped holding overdue instances",
                after=f"{self._now() - self._held_since:.1f}s",
            )
            self._held_since = math.inf

    def noticed(self, from_id: int, payload: bytes) -> None:
        """Handles the leader's count."""
        if from_id == self._driver.leader_id and len(payload) == _COUNT.size:
            (self.held_count,) = _COUNT.unpack(payload)
            self.was_holding, self._valid_ticks = self.held_count > 0, NOTICE_VALID_TICKS
        elif from_id == self._driver.leader_id and payload == _NONE_OVERDUE:
            self.was_holding = True

    def noticed_hosts(self, from_id: int, payload: bytes) -> None:
        """Handles the leader's late hosts."""
        if from_id == self._driver.leader_id and len(payload) % _COUNT.size == 0:
            self.late_hosts = [host for (host,) in _COUNT.iter_unpack(payload)]
