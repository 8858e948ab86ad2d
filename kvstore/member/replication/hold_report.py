"""Reports an expiry hold (state/expiry_hold.py) in the leader's log, and to the other members for their status."""

from __future__ import annotations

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
        self._valid_ticks = 0
        self._held_since = math.inf  # on the leader

    def tick(self) -> None:
        """Publishes the leader's count. This must be called once per heartbeat interval."""
        driver = self._driver
        count = driver.machine.lessor.hold.held_count if driver.is_leader else 0
        was_holding = self._held_since < math.inf
        if count and not was_holding:
            self._held_since = self._now()
            log.warn("holding overdue instances, because many hosts are silent or reconnecting", count=count)
        elif was_holding and not count:
            log.info("stopped holding overdue instances", after=f"{self._now() - self._held_since:.1f}s")
            self._held_since = math.inf
        if driver.is_leader and (count or self.held_count):
            for peer in membership.peers(driver.node.conf, driver.member_id):
                self._peers.notify(peer, PeerMessage.HELD_INSTANCES, _COUNT.pack(count))
        if self._valid_ticks and not driver.is_leader:
            self._valid_ticks -= 1
        else:
            self.held_count = count

    def noticed(self, from_id: int, payload: bytes) -> None:
        """Handles the leader's count."""
        if from_id == self._driver.leader_id and len(payload) == _COUNT.size:
            (self.held_count,) = _COUNT.unpack(payload)
            self._valid_ticks = NOTICE_VALID_TICKS
