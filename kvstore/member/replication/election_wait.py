"""Holds the requests that require a leader while an election is likely to produce one. Pure.

Members notice within milliseconds that the leader's process has exited, and so do its clients, which therefore
reconnect during the election. "no leader" would tell them that their new member is cut off from the cluster."""

from collections.abc import Callable

from kvstore import errors
from kvstore.member.replication.reads import ReadDone
from kvstore.member.replication.waiting_memory import WaitingMemory
from raft import RawNode
from raft.membership import has_quorum, voters_of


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
        memory: WaitingMemory,
    ) -> None:
        """`finish` calls the callbacks of the requests whose wait has ended, with an error or None."""
        self._node = node
        self._is_connected = is_connected
        self._finish = finish
        self._now = now
        self._timeout_s = timeout_s
        self._memory = memory
        self._deadline = float("-inf")
        self.waiting: list[ReadDone] = []

    def wait(self, size: int, done: ReadDone) -> None:
        """Calls done(None) when there is a leader again, or done(NoLeader). `size` is the request's size in bytes."""
        if self._is_leader_expected() and (admitted := self._memory.admit(size, done)) is not None:
            self.waiting.append(admitted)
        else:
            done(errors.NoLeader())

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
        if self.waiting:
            waiting, self.waiting = self.waiting, []
            self._finish(waiting, problem)
