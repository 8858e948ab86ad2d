"""RawNode, the interface between a node and its driver. The driver is the code that does all I/O for the node.

The driver calls tick(), step() and propose(), and then (DESIGN.md has the reasons):
  1. While has_ready() returns True, it calls ready().
  2. It installs ready.snapshot, if any, and starts writing hard_state and entries, in this order.
  3. It sends ready.messages immediately, and ready.messages_after_persist when this Ready is written.
  4. It applies ready.committed in order and calls applied_to().
  5. When Ready k and all earlier Readys are durable, it calls persisted(k). It may call ready() again before then;
     each entry is returned only once.
  6. It reads ready.to_read from its disk, and calls entries_read().
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from raft import candidate, follower, leader
from raft.log import Entry, EntryID, HardState, Terms
from raft.membership import Change
from raft.messages import Message
from raft.progress import ProgressState
from raft.raft import Config, Raft
from raft.reads import ReadState
from raft.types import NOBODY, Index, NodeID, ProposalDropped, Role, SnapshotMeta, StoredEntries, Term


@dataclass(slots=True, frozen=True)
class SoftState:
    """The state that need not be stored: the known leader and this node's role."""

    leader_id: NodeID
    role: Role


@dataclass(slots=True, init=False)
class Ready:
    """The work that the driver has to do. The module's docstring gives the order."""

    number: int  # counts up from 1; persisted() refers to it
    hard_state: HardState | None  # None if it did not change
    entries: list[Entry]  # to write
    snapshot: SnapshotMeta | None  # a received snapshot to install, or None
    messages: list[Message]  # to send immediately
    messages_after_persist: list[Message]  # to send when this Ready is durable
    must_sync: bool  # False if losing this Ready in a crash would do no harm
    committed: list[Entry]  # to apply
    read_states: list[ReadState]  # reads that may be served once their index is applied
    reads_failed: list[int]  # contexts of reads that must be retried
    to_read: list[StoredEntries]  # entries that followers need: read them, and call entries_read()
    soft_state: SoftState | None  # None if it did not change

    def __init__(self, number: int) -> None:
        self.number = number
        self.hard_state = None
        self.entries = []
        self.snapshot = None
        self.messages = []
        self.messages_after_persist = []
        self.must_sync = False
        self.committed = []
        self.read_states = []
        self.reads_failed = []
        self.to_read = []
        self.soft_state = None


@dataclass(slots=True, frozen=True)
class ProgressStatus:
    match: Index
    next: Index
    state: ProgressState
    recent_active: bool


@dataclass(slots=True, frozen=True)
class Status:
    id: NodeID
    role: Role
    term: Term
    vote: NodeID
    leader_id: NodeID
    commit: Index
    applied: Index
    first_index: Index
    last_index: Index
    progress: dict[NodeID, ProgressStatus]


class _PendingWrite:
    """A Ready that is being written to disk. `last` identifies its last entry, if any."""

    __slots__ = ("hard_state", "last", "number")

    def __init__(self, number: int, last: EntryID | None, hard_state: HardState | None) -> None:
        self.number = number
        self.last = last
        self.hard_state = hard_state


class RawNode(Raft):
    """A Raft node as its driver sees it: accepts input, and returns the resulting work as Ready objects."""

    def __init__(
        self,
        config: Config,
        *,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry],
        applied: Index,
        random: Random,
        stored: Terms | None = None,
    ) -> None:
        """`snapshot` marks where the log begins (index 0 and term 0 in a new cluster), and `entries` follow it.
        `applied` is the last index that the state machine has stored, at least `snapshot.index`. `snapshot.conf_state`
        is the configuration as of `applied`. If the first entries of the log are only on disk, `stored` holds their
        terms. Those entries must already be applied."""
        commit = max(hard_state.commit, applied)
        super().__init__(
            config,
            hard_state=HardState(hard_state.term, hard_state.vote, commit),
            snapshot=snapshot,
            entries=entries,
            applied=applied,
            random=random,
            stored=stored,
        )
        log = self.log
        assert snapshot.index <= applied <= log.last_index, f"applied {applied} is not in {log.base}.."
        log.applying = log.applied = applied
        self._number = 0
        self._pending_writes: deque[_PendingWrite] = deque()
        self._hard_state = hard_state  # the last HardState given to the driver, or the initial one
        self._soft_state = SoftState(self.leader_id, self.role)

    # Input

    def propose(self, data: Sequence[bytes]) -> EntryID:
        """Appends one entry for each item of data, on the leader. Returns the last entry's id. Raises
        ProposalDropped."""
        self._require_leadership()
        size = sum(map(len, data))
        if self.uncommitted_bytes and self.uncommitted_bytes + size > self.config.max_uncommitted_bytes:
            raise ProposalDropped(self.leader_id, "too much is uncommitted")
        if self.log.is_backlogged(self.config.log_backpressure_bytes):
            raise ProposalDropped(self.leader_id, "too much is not applied yet")
        return leader.append(self, data)

    def propose_config(self, changes: Sequence[Change], context: bytes = b"") -> EntryID:
        """Appends the configuration that results from `changes`, on the leader. `context` is stored with the
        configuration and is opaque to raft. A joint configuration is left automatically once it is committed. Raises
        membership.InvalidChange or ProposalDropped, for example while an earlier change is not finished."""
        self._require_leadership()
        return leader.change_config(self, changes, context)

    def _require_leadership(self) -> None:
        if self.role != Role.LEADER:
            raise ProposalDropped(self.leader_id, "not the leader")
        if self.transfer_to:
            raise ProposalDropped(self.leader_id, "leadership is being transferred")

    def transfer_leadership(self, to: NodeID) -> None:
        if self.role == Role.LEADER:
            leader.transfer(self, to)

    def transfer_to_longest_log(self) -> None:
        """Transfers leadership to the voter with the longest log."""
        if self.role == Role.LEADER:
            leader.transfer_to_longest_log(self)

    def report_unreachable(self, node_id: NodeID) -> None:
        """Reports that messages to this follower may have been lost. The leader waits for a response before it sends
        more."""
        progress = self.progress.get(node_id)
        if progress is not None and progress.state == ProgressState.REPLICATE and node_id != self.id:
            progress.become_probe()

    def report_active(self, node_id: NodeID) -> None:
        """Reports that a long transfer between the leader and a follower is progressing, and that `node_id` is at its
        other end. This postpones the follower's election timeout, and counts for the leader's quorum check. It confirms
        no read and no entry."""
        if node_id in self.progress:
            self.progress[node_id].recent_active = True
        elif node_id != NOBODY and node_id == self.leader_id and self.role == Role.FOLLOWER:
            follower.heard_from_leader(self, node_id)

    def report_snapshot(self, node_id: NodeID, ok: bool) -> None:
        """Reports that a snapshot transfer has ended. A follower that installed the snapshot acknowledges it
        separately. In any case, the leader probes the follower after its next heartbeat response."""
        progress = self.progress.get(node_id)
        if progress is None or progress.state != ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = 0
        progress.become_probe()
        progress.probe_sent = True

    def entries_read(self, wanted: StoredEntries, entries: list[Entry]) -> None:
        """Delivers entries that the driver has read for Ready.to_read. `entries` may be any prefix of the requested
        entries, and is empty if they are no longer on disk."""
        if self.role == Role.LEADER:
            leader.send_stored(self, wanted, entries)

    # Output

    def has_ready(self) -> bool:
        """Whether ready() has any work. On the leader this also queues the messages that followers need."""
        if self.role == Role.LEADER:
            leader.flush(self)
        log = self.log
        return bool(
            self.messages
            or self.messages_after_persist
            or log.writing < log.last_index
            or log.applying < log.committed
            or self.read_states
            or self.reads_failed
            or self.to_read
            or self.restored is not None
            or self._hard_state_changed()
            or self._soft_state.leader_id != self.leader_id
            or self._soft_state.role != self.role
        )

    def _hard_state_changed(self) -> bool:
        """Compares fields, because this runs several times for each put and building a HardState is slower."""
        last_reported = self._hard_state
        return (
            self.log.committed != last_reported.commit
            or self.term != last_reported.term
            or self.vote != last_reported.vote
        )

    def ready(self) -> Ready:
        """Returns the work that has_ready() found. It is not returned again."""
        log = self.log
        self._number += 1
        ready = Ready(self._number)
        if self._hard_state_changed():
            hard_state = HardState(self.term, self.vote, log.committed)
            old, self._hard_state = self._hard_state, hard_state
            ready.hard_state = hard_state
            ready.must_sync = (hard_state.term, hard_state.vote) != (old.term, old.vote)
        ready.snapshot, self.restored = self.restored, None
        ready.entries = log.next_unwritten()
        ready.must_sync = ready.must_sync or bool(ready.entries) or ready.snapshot is not None
        ready.messages, self.messages = self.messages, []
        ready.messages_after_persist, self.messages_after_persist = self.messages_after_persist, []
        ready.committed = log.next_committed(bytes_max=self.config.max_committed_bytes_per_ready)
        if ready.committed and self.role == Role.LEADER:
            committed_bytes = sum(len(entry.data) for entry in ready.committed)
            self.uncommitted_bytes = max(0, self.uncommitted_bytes - committed_bytes)
        ready.read_states, self.read_states = self.read_states, []
        ready.reads_failed, self.reads_failed = self.reads_failed, []
        ready.to_read, self.to_read = self.to_read, []
        last_reported = self._soft_state
        if last_reported.leader_id != self.leader_id or last_reported.role != self.role:
            self._soft_state = ready.soft_state = SoftState(self.leader_id, self.role)
        last = ready.entries[-1] if ready.entries else None
        last_id = EntryID(last.term, last.index) if last is not None else None
        self._pending_writes.append(_PendingWrite(ready.number, last_id, ready.hard_state))
        return ready

    def persisted(self, number: int) -> None:
        """Reports that Ready `number` and all earlier ones are on disk."""
        while self._pending_writes and self._pending_writes[0].number <= number:
            pending_write = self._pending_writes.popleft()
            if pending_write.last is not None:
                self.log.mark_durable(pending_write.last)
            state = pending_write.hard_state
            if state is not None:
                self.durable_term = max(self.durable_term, state.term)
                if self.role == Role.CANDIDATE and state.term == self.term and state.vote == self.id:
                    candidate.record_vote(self, self.id, granted=True)
        if self.role == Role.LEADER:
            leader.own_entries_durable(self)

    def applied_to(self, index: Index) -> None:
        self.log.applied_to(index)
        self.log.free_memory(self.config.max_log_bytes_in_memory)
        if self.has_ignored_append:
            follower.resume_appends(self)

    def compact(self, index: Index) -> None:
        """Removes the log's entries up to and including index, which must be applied."""
        self.log.compact(index)

    # State

    @property
    def is_leader(self) -> bool:
        return self.role == Role.LEADER

    @property
    def commit(self) -> Index:
        return self.log.committed

    @property
    def first_index(self) -> Index:
        return self.log.first_index

    @property
    def last_index(self) -> Index:
        return self.log.last_index

    def matches(self) -> list[tuple[NodeID, Index]]:
        """Returns each follower with the index up to which its log is known to match. Empty unless this is the
        leader."""
        if self.role != Role.LEADER:
            return []
        return [(node, progress.match) for node, progress in leader.followers(self)]

    def status(self) -> Status:
        log = self.log
        return Status(
            id=self.id,
            role=self.role,
            term=self.term,
            vote=self.vote,
            leader_id=self.leader_id,
            commit=log.committed,
            applied=log.applied,
            first_index=log.first_index,
            last_index=log.last_index,
            progress={
                node: ProgressStatus(progress.match, progress.next, progress.state, progress.recent_active)
                for node, progress in sorted(self.progress.items())
            },
        )
