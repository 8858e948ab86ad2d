"""Holds the requests that require a leader while an election is likely to produce one. Pure.

Members notice within milliseconds that the leader's process has exited, and so do its clients, which therefore
reconnect during the election. "no leader" would tell them that their new member is cut off from the cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore import errors
from kvstore.member.replication.reads import ReadDone
from raft import RawNode
from raft.membership import has_quorum, voters_of

OVERHEAD_BYTES: Final = 1024
"""The bytes charged for each request in addition to its size, so that the number of empty requests is bounded too."""


class ElectionWait:
    """Lets requests wait until one election timeout after this member last had a leader, or after it started. Failed
    elections do not extend that time.

    No request waits if the member may be cut off: if it lost the leader because the leader was silent (or, on the
    leader, because the followers were), or if it is not connected to a quorum."""

    def __init__(
        self,
        node: RawNode,
        *,
        is_connected: Callable[[int], bool],
        finish: Callable[[list[ReadDone], errors.StoreError | None], None],
        now: Callable[[], float],
        timeout_s: float,
        bytes_max: int,
    ) -> None:
        """`finish` calls the callbacks of the requests whose wait has ended, with an error or None."""
        self._node = node
        self._is_connected = is_connected
        self._finish = finish
        self._now = now
        self._timeout_s = timeout_s
        self._bytes_max = bytes_max
        self._deadline = float("-inf")
        self._reserved_bytes = 0
        self.waiting: list[ReadDone] = []

    def wait(self, size: int, done: ReadDone) -> None:
        """Calls done(None) when there is a leader again, or done(NoLeader). `size` is the request's size in bytes."""
        if self._is_leader_expected() and self.reserve(size):
            self.waiting.append(done)
        else:
            done(errors.NoLeader())

    def reserve(self, size: int) -> bool:
        """Reserves memory for a message of `size` bytes until the wait ends. Returns False if there is no room."""
        total = self._reserved_bytes + size + OVERHEAD_BYTES
        if total > self._bytes_max:
            return False
        self._reserved_bytes = total
        return True

    def renew(self) -> None:
        """Allows requests to wait during the next election timeout."""
        self._deadline = self._now() + self._timeout_s

    def give_up(self) -> None:
        """Rejects the waiting requests, and all others until renew() is called."""
        self._deadline = float("-inf")
        self._release(errors.NoLeader())

    def check(self) -> None:
        """Ends the wait if there is a leader, or if none is expected any longer."""
        if self._node.leader_id:
            self.renew()
            self._release(None)
        elif not self._is_leader_expected():
            self._release(errors.NoLeader())

    def _is_leader_expected(self) -> bool:
        if self._now() >= self._deadline:
            return False
        node = self._node
        reachable = {voter for voter in voters_of(node.conf) if voter == node.id or self._is_connected(voter)}
        return bool(reachable) and has_quorum(node.conf, reachable)

    def _release(self, problem: errors.StoreError | None) -> None:
        self._reserved_bytes = 0
        if self.waiting:
            waiting, self.waiting = self.waiting, []
            self._finish(waiting, problem)
