"""The behavior of followers, which get entries, snapshots and commit indexes from the leader of their term."""

from typing import TYPE_CHECKING

from raft import membership
from raft.log import EntryKind
from raft.messages import (
    AppendEntries,
    AppendResponse,
    CommitNotice,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
)
from raft.reads import ReadState
from raft.types import EntriesLost, Role

if TYPE_CHECKING:
    from raft.raft import Raft

# A follower observes a new leader for this many heartbeat intervals before silence can start an early election.
HEARTBEATS_MIN = 50
# The length of a window. A gap between heartbeats is remembered for one to two windows, which is 5 to 10 minutes by
# default.
WINDOW_HEARTBEATS = 3000


def step(raft: Raft, message: Message) -> None:
    if isinstance(message, AppendEntries):
        heard_from_leader(raft, message.sender)
        append(raft, message)
    elif isinstance(message, Heartbeat):
        heard_from_leader(raft, message.sender)
        _learn_commit(raft, message.commit)
        raft.send(HeartbeatResponse(raft.id, message.sender, raft.term, message.context))
    elif isinstance(message, CommitNotice):
        if message.sender == raft.leader_id:
            _learn_commit(raft, message.commit)
    elif isinstance(message, InstallSnapshot):
        heard_from_leader(raft, message.sender)
        install(raft, message)
    elif isinstance(message, ReadIndexResponse):
        _finish_read(raft, message)
    elif isinstance(message, ReadIndexRequest):
        raft.send(ReadIndexResponse(raft.id, message.sender, raft.term, message.context, 0, False))
    elif isinstance(message, TimeoutNow):
        raft.campaign(force=True)


def heard_from_leader(raft: Raft, leader_id: int) -> None:
    """Restarts the election timeout, and follows the leader if this is its first message in the term."""
    raft.silence.heard(raft.election_elapsed)
    raft.election_elapsed = 0
    if raft.leader_id != leader_id or raft.role != Role.FOLLOWER:
        raft.become_follower(raft.term, leader_id)


def append(raft: Raft, message: AppendEntries) -> None:
    """Appends the leader's entries (thesis 3.5). A rejection carries a hint that skips all entries of the conflicting
    terms in one round trip."""
    log = raft.log
    if not _is_well_formed(message):
        return
    if message.prev_index < log.committed:
        raft.send_after_persist(AppendResponse(raft.id, message.sender, raft.term, log.committed))
        return
    if message.entries and log.is_backlogged(raft.config.log_backpressure_bytes):
        raft.has_ignored_append = True
        return  # as if the message were lost: a rejection would make the leader resend it immediately
    last_new = log.try_append(message.prev_index, message.prev_term, message.entries)
    if last_new is None:
        hint_index, hint_term = log.conflict_hint(message.prev_index, message.prev_term)
        raft.send_after_persist(
            AppendResponse(
                raft.id, message.sender, raft.term, message.prev_index, True, hint_index, hint_term
            )
        )
        return
    # Commit only up to last_new: later entries of this log may differ from the leader's.
    commit(raft, min(message.commit, last_new))
    raft.send_after_persist(AppendResponse(raft.id, message.sender, raft.term, last_new))


def resume_appends(raft: Raft) -> None:
    """Asks again for the entries that append() ignored because of a backlog, once that backlog is gone. The request is
    a heartbeat response, which makes the leader check for lost appends. The response's context is 0, so that the leader
    does not count it toward confirming a read."""
    if raft.log.is_backlogged(raft.config.log_backpressure_bytes):
        return
    raft.has_ignored_append = False
    if raft.role == Role.FOLLOWER and raft.leader_id:
        raft.send(HeartbeatResponse(raft.id, raft.leader_id, raft.term, 0))


def _is_well_formed(message: AppendEntries) -> bool:
    """Returns whether the entries follow `prev_index` without a gap, their terms never decrease or exceed the message's
    term, and each CONFIG entry holds a configuration."""
    index, term = message.prev_index, message.prev_term
    if index < 0 or term < 0:
        return False
    for entry in message.entries:
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            return False
        if entry.kind == EntryKind.CONFIG and not _is_config(entry.data):
            return False
        index, term = entry.index, entry.term
    return True


def _is_config(data: bytes) -> bool:
    try:
        membership.decode(data)
    except membership.MalformedConfig:
        return False
    return True


def _learn_commit(raft: Raft, index: int) -> None:
    """Commits up to index, from a message without entries. The leader never sends a higher index than this node has
    acknowledged, so a shorter log means that the node has lost entries. Raises EntriesLost."""
    if index > raft.log.last_index:
        raise EntriesLost(index, raft.log.last_index)
    # This log is known to match the leader's only if its last entry is from the leader's term. Otherwise the commit
    # index arrives with the next entries.
    if raft.log.last_term == raft.term:
        commit(raft, index)


def commit(raft: Raft, index: int) -> None:
    """Commits up to index, or up to the end of the log if that is shorter."""
    if raft.log.commit_to(min(index, raft.log.last_index)) and raft.trace is not None:
        raft.emit(f"commits {raft.log.committed}")


def install(raft: Raft, message: InstallSnapshot) -> None:
    """Replaces the log with the snapshot, unless the log already holds the snapshot's last entry."""
    log, meta = raft.log, message.meta
    if meta.index <= log.committed:
        raft.send_after_persist(AppendResponse(raft.id, message.sender, raft.term, log.committed))
        return
    if log.term(meta.index) == meta.term:
        commit(raft, meta.index)
        raft.send_after_persist(AppendResponse(raft.id, message.sender, raft.term, meta.index))
        return
    log.restore(meta.index, meta.term, meta.conf_state)
    raft.restored = meta
    raft.emit(f"restores a snapshot at {meta.index}")
    raft.send_after_persist(AppendResponse(raft.id, message.sender, raft.term, meta.index))


def forward_read(raft: Raft, context: int) -> None:
    raft.forwarded_reads.add(context)
    raft.send(ReadIndexRequest(raft.id, raft.leader_id, raft.term, context))


def _finish_read(raft: Raft, message: ReadIndexResponse) -> None:
    if message.context not in raft.forwarded_reads or message.sender != raft.leader_id:
        return
    raft.forwarded_reads.discard(message.context)
    if message.ok:
        raft.read_states.append(ReadState(message.context, message.index))
    else:
        raft.reads_failed.append(message.context)


class LeaderSilence:
    """Detects a failed leader from missing heartbeats, before the election timeout expires. All times are in ticks.

    A host that vanishes does not close its connections, so silence is the only sign. The allowed silence depends on how
    regularly heartbeats have arrived: it is a little over twice the longest gap between heartbeats in the last few
    minutes, and never below half the election timeout. If the network or the hosts stall now and then, elections
    therefore wait for the full timeout."""

    def __init__(self, election_ticks: int, heartbeat_ticks: int) -> None:
        self._election_ticks = election_ticks
        self._limit_min = max(election_ticks // 2, 4 * heartbeat_ticks)
        self._window_ticks = WINDOW_HEARTBEATS * heartbeat_ticks
        self._ticks_min = HEARTBEATS_MIN * heartbeat_ticks
        self._longest_gap = self._previous_longest_gap = 0  # in the current and previous window
        self._window_elapsed = 0
        self._followed_ticks = 0  # ticks since this node began to follow the leader

    def __repr__(self) -> str:
        return f"<LeaderSilence limit={self.limit}>"

    def follow_another(self) -> None:
        """Starts observing a new leader. The gaps observed under earlier leaders are kept, because their cause may be
        this node's own host or network."""
        self._followed_ticks = 0

    def heard(self, gap: int) -> None:
        """Records a message from the leader. `gap` is the number of ticks since the previous one."""
        if gap > self._longest_gap:
            self._longest_gap = gap

    def tick(self) -> None:
        self._followed_ticks += 1
        self._window_elapsed += 1
        if self._window_elapsed >= self._window_ticks:
            self._window_elapsed = 0
            self._previous_longest_gap, self._longest_gap = self._longest_gap, 0

    @property
    def limit(self) -> int:
        """The ticks of silence after which the leader is presumed dead, or 0 if only the election timeout applies."""
        if self._followed_ticks < self._ticks_min:
            return 0
        limit = max(self._limit_min, 2 * max(self._longest_gap, self._previous_longest_gap) + 1)
        return limit if limit < self._election_ticks else 0
