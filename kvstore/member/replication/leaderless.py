"""Logs a warning when there is no leader, with the members that are not connected and what to do."""

from collections.abc import Callable
from typing import Final

from kvstore import log
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from raft import EntryID
from raft.membership import voters_of

WARN_AFTER_S: Final = 5.0  # an election takes one or two seconds


def log_end(last: EntryID) -> str:
    """Describes the end of the log, so that operators can compare the members' logs. The most recent log has every
    acknowledged write."""
    return f"term {last.term}, entry {last.index}"


class LeaderlessWarning:
    """Warns once for each period without a leader that lasts longer than WARN_AFTER_S."""

    def __init__(self, driver: Driver, network: PeerTransport, now: Callable[[], float]) -> None:
        self._driver = driver
        self._network = network
        self._now = now
        self._warn_at = 0.0  # 0: there is a leader; infinity: the warning was logged

    @property
    def has_warned(self) -> bool:
        """Whether there has been no leader for the last WARN_AFTER_S."""
        return self._warn_at == float("inf")

    def tick(self) -> None:
        driver, now = self._driver, self._now()
        voters = voters_of(driver.node.conf)
        if driver.leader_id or not voters:
            self._warn_at = 0.0
        elif not self._warn_at:
            self._warn_at = now + WARN_AFTER_S
        elif now >= self._warn_at:
            self._warn_at = float("inf")
            others = [node for node in voters if node != driver.member_id]
            log.warn(
                "there is no leader, and nothing can be written: a quorum of the voting members must be connected. "
                "Start the members that are not. If too many are permanently lost, choose the member whose log "
                "ends in the highest term (if tied, at the highest entry), start it with "
                "--force-new-cluster, and add new members to it",
                voting_members=[f"{node:x}" for node in voters],
                not_connected=[f"{node:x}" for node in others if not self._network.connected(node)],
                log_end=log_end(driver.node.log.last_id()),
            )
