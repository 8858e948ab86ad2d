"""The behavior of the leader: it replicates its log, commits what a quorum has written, serves reads, and steps down
when it does not hear from a quorum.

step() and propose() send no entries. Instead, RawNode.has_ready() calls flush(), which sends each follower the entries
that it lacks. One pass of the driver therefore costs one message per follower, however many proposals and responses it
handled.
"""

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from raft import membership
from raft.log import Entry, EntryID, EntryKind
from raft.membership import Change
from raft.messages import (
    AppendEntries,
    AppendResponse,
    CommitNotice,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndexRequest,
    TimeoutNow,
)
from raft.progress import Progress, ProgressState
from raft.types import NOBODY, ConfState, Index, NodeID, ProposalDropped, SnapshotMeta, StoredEntries, Term

if TYPE_CHECKING:
    from raft.raft import Raft


def start_leading(raft: Raft) -> None:
    """Appends a no-op entry. Committing it also commits the entries of earlier terms (thesis 3.6.2, figure 3.7)."""
    next_index = raft.log.last_index + 1
    raft.progress = {node: Progress(next_index) for node in membership.members_of(raft.conf)}
    own = raft.progress.get(raft.id)
    if own is not None:
        own.match = raft.log.durable
    first_uncommitted = raft.log.committed + 1
    if first_uncommitted <= raft.log.last_index:
        inherited_entries = raft.log.slice(first_uncommitted, raft.log.last_index, bytes_max=1 << 62)
        raft.uncommitted_bytes = sum(len(entry.data) for entry in inherited_entries)
    append(raft, [b""])


def fail_pending_reads(raft: Raft) -> None:
    for node, context in raft.reads.close():
        raft.answer_read(node, context, 0, ok=False)


def change_config(raft: Raft, changes: Sequence[Change], context: bytes) -> EntryID:
    """Appends a new configuration. Raises ProposalDropped while another change is uncommitted, or until an entry of
    this term is committed. The second condition is needed because an earlier leader may have appended a different
    change to the same configuration. The quorums of the two resulting configurations need not overlap (the
    single-server membership bug reported on raft-dev)."""
    log = raft.log
    if log.conf_index > log.committed or raft.conf.voters_outgoing:
        raise ProposalDropped(raft.leader_id, "another change of membership is under way")
    if log.term(log.committed) != raft.term:
        raise ProposalDropped(raft.leader_id, "nothing of this term is committed yet")
    conf = membership.apply_changes(raft.conf, changes)
    return _append_config(raft, conf, context)


def _append_config(raft: Raft, conf: ConfState, context: bytes) -> EntryID:
    next_index = raft.log.last_index + 1
    old_voters = raft.conf.voters
    last = append(raft, [membership.encode(conf, context)], EntryKind.CONFIG)
    members = membership.members_of(conf)
    for node in members:
        if node not in raft.progress:
            raft.progress[node] = progress = Progress(next_index)
            if node == raft.id:
                progress.match = raft.log.durable
        if node not in old_voters:
            raft.progress[node].recent_active = True  # the node gets one election timeout to respond
    for node in [node for node in raft.progress if node not in members]:
        del raft.progress[node]
    if raft.transfer_to not in conf.voters:
        raft.transfer_to = NOBODY
    joint = f" & {list(conf.voters_outgoing)}" if conf.voters_outgoing else ""
    learners = [*conf.learners, *conf.learners_next]
    raft.emit(f"config {last.index}: {list(conf.voters)}{joint} learners {learners}")
    return last


def _config_committed(raft: Raft) -> None:
    """Acts once the newest configuration is committed: leaves it if it is joint, and otherwise transfers leadership if
    this node is no longer a voter (thesis 4.2.2)."""
    conf = raft.log.conf
    if raft.log.conf_index > raft.log.committed:
        return
    if conf.voters_outgoing:
        if conf.auto_leave:
            _append_config(raft, membership.leave_joint(conf), b"")
    elif raft.id not in conf.voters:
        # A transfer spares the other nodes from waiting for an election timeout. If the transfer itself takes that
        # long, tick() makes this node step down.
        transfer_to_longest_log(raft)


def append(raft: Raft, batch: Sequence[bytes], kind: EntryKind = EntryKind.NORMAL) -> EntryID:
    index, term = raft.log.last_index, raft.term
    raft.log.append([Entry(index + offset, term, data, kind) for offset, data in enumerate(batch, 1)])
    raft.uncommitted_bytes += sum(map(len, batch))
    return raft.log.last_id()


def tick(raft: Raft) -> None:
    raft.heartbeat_elapsed += 1
    raft.election_elapsed += 1
    if raft.transfer_to:
        raft.transfer_elapsed += 1
        if raft.transfer_elapsed >= raft.config.election_ticks:
            raft.transfer_to = NOBODY  # the transfer failed, so this node remains the leader
            if raft.id not in raft.conf.voters and raft.log.conf_index <= raft.log.committed:
                raft.become_follower(raft.term, NOBODY)
                return
    if raft.election_elapsed >= raft.config.election_ticks:
        raft.election_elapsed = 0
        if raft.config.check_quorum and not _heard_from_quorum(raft):
            raft.emit("has lost its quorum")
            raft.become_follower(raft.term, NOBODY)
            return
    if raft.heartbeat_elapsed >= raft.config.heartbeat_ticks:
        raft.heartbeat_elapsed = 0
        broadcast_heartbeat(raft, raft.reads.open_round)


def _heard_from_quorum(raft: Raft) -> bool:
    """Returns whether a quorum has responded since the last check (thesis 6.2). If the newest configuration adds a
    voter that does not respond, a quorum of the previous configuration is enough, and the addition is reverted."""
    heard = {raft.id, *(node for node, progress in raft.progress.items() if progress.recent_active)}
    for progress in raft.progress.values():
        progress.recent_active = False
    return membership.has_quorum(raft.conf, heard) or _revert_added_voters(raft, heard)


def _revert_added_voters(raft: Raft, heard: Collection[NodeID]) -> bool:
    """Demotes newly added voters to learners if they do not respond and the uncommitted configuration that added them
    therefore has no quorum. Returns whether any were demoted. DESIGN.md explains why this is safe although the earlier
    change is uncommitted."""
    log, new = raft.log, raft.conf
    if log.conf_index <= log.committed or log.term(log.committed) != raft.term:
        return False
    old = log.conf_at(log.committed)
    if old.voters_outgoing or new.voters_outgoing or not set(old.voters) < set(new.voters):
        return False
    if not membership.has_quorum(old, heard):
        return False
    learners = tuple(node for node in membership.members_of(new) if node not in old.voters)
    _append_config(raft, ConfState(voters=old.voters, learners=learners), b"")
    return True


def broadcast_heartbeat(raft: Raft, read_round: int) -> None:
    for node in membership.peers(raft.conf, raft.id):
        commit = min(raft.progress[node].match, raft.log.committed)
        raft.send(Heartbeat(raft.id, node, raft.term, commit, read_round))


def step(raft: Raft, message: Message) -> None:
    progress = raft.progress.get(message.sender)
    if progress is None:
        return
    if isinstance(message, AppendResponse):
        progress.recent_active = True
        _handle_append_response(raft, message, progress)
    elif isinstance(message, HeartbeatResponse):
        progress.recent_active = True
        progress.probe_sent = False
        progress.needs_loss_check = progress.match < raft.log.last_index
        _handle_read_acknowledgement(raft, message)
    elif isinstance(message, ReadIndexRequest):
        raft.reads.queued.append((message.sender, message.context))


def _handle_append_response(raft: Raft, message: AppendResponse, progress: Progress) -> None:
    log = raft.log
    if message.reject:
        retry_after = message.hint_index
        if message.hint_term > 0:
            retry_after, _ = log.conflict_hint(message.hint_index, message.hint_term)
        progress.rejected(message.index, max(0, retry_after))
        return
    if message.index > log.last_index:
        return  # invalid: no follower can hold entries that the leader does not have
    advanced = progress.accepted(message.index)
    if progress.state == ProgressState.PROBE and (advanced or message.index == progress.match):
        progress.become_replicate()
    elif progress.state == ProgressState.SNAPSHOT and progress.match >= progress.pending_snapshot:
        progress.become_probe()
        progress.become_replicate()
    if advanced and message.index > log.committed:
        maybe_commit(raft)
    if message.sender == raft.transfer_to and progress.match == log.last_index:
        raft.send(TimeoutNow(raft.id, message.sender, raft.term))


def own_entries_durable(raft: Raft) -> None:
    """Counts the leader's own log towards a quorum, up to what its disk holds."""
    own = raft.progress.get(raft.id)
    if own is not None and raft.log.durable > own.match:
        own.match = raft.log.durable
        own.next = own.match + 1
        if own.match > raft.log.committed:
            maybe_commit(raft)


def maybe_commit(raft: Raft) -> None:
    """Commits the entries that a quorum holds, if the last of them is from this term. Entries of earlier terms are
    committed only together with an entry of this term (thesis 3.6.2)."""
    progress = raft.progress
    index = committed_index(raft.log.conf, lambda node: progress[node].match)
    if raft.log.term(index) == raft.term and raft.log.commit_to(index):
        if raft.trace is not None:
            raft.emit(f"commits {index}")
        _config_committed(raft)


def _committed(voters: Collection[NodeID], match: Callable[[NodeID], Index]) -> Index | None:
    """The highest index that a majority of voters has reached. None if there are no voters."""
    if not voters:
        return None
    reached = sorted(map(match, voters), reverse=True)
    return reached[len(reached) // 2]


def committed_index(conf: ConfState, match: Callable[[NodeID], Index]) -> Index:
    """Returns the highest index that a majority of each set of voters has reached. `match` returns the last index that
    a node holds."""
    if not conf.voters_outgoing:
        return _committed(conf.voters, match) or 0
    index_per_voter_set = [_committed(conf.voters, match), _committed(conf.voters_outgoing, match)]
    return min((index for index in index_per_voter_set if index is not None), default=0)


def _handle_read_acknowledgement(raft: Raft, message: HeartbeatResponse) -> None:
    if not message.context:
        return
    confirmed = raft.reads.acknowledge(message.sender, message.context, leader=raft.id, conf=raft.conf)
    for round_ in confirmed:
        for node, context in round_.requests:
            raft.answer_read(node, context, round_.index, ok=True)


def followers(raft: Raft) -> list[tuple[NodeID, Progress]]:
    """Returns the other members of the current configuration and their progress, by ascending ID. The list is needed
    several times per put, so it is cached until the configuration or the progress table is replaced."""
    conf, progress = raft.log.conf, raft.progress
    if raft.followers_of[0] is not conf or raft.followers_of[1] is not progress:
        raft.followers_of = (conf, progress)
        raft.followers = [(node, progress[node]) for node in membership.peers(conf, raft.id)]
    return raft.followers


def flush(raft: Raft) -> None:
    """Starts the queued reads and sends each follower what it lacks. has_ready() calls this several times for each put,
    so a follower that lacks nothing costs only a few comparisons."""
    if raft.reads.queued:
        _start_reads(raft)
    log = raft.log
    last, committed = log.last_index, log.committed
    for node, progress in followers(raft):
        if (
            progress.next > last
            and progress.state is ProgressState.REPLICATE
            and not progress.needs_loss_check
        ):
            if progress.commit_sent >= committed or progress.commit_sent >= progress.match:
                continue
        sent = _send_appends(raft, node, progress)
        commit = min(progress.match, committed)
        if not sent and commit > progress.commit_sent:
            raft.send(CommitNotice(raft.id, node, raft.term, commit))
            progress.commit_sent = commit


def _start_reads(raft: Raft) -> None:
    reads, log = raft.reads, raft.log
    if not reads.queued or log.term(log.committed) != raft.term:
        return
    index = log.committed
    if membership.has_quorum(raft.conf, {raft.id}):
        for node, context in reads.queued:
            raft.answer_read(node, context, index, ok=True)
        reads.queued = []
        return
    broadcast_heartbeat(raft, reads.start(index))


def _send_appends(raft: Raft, node: NodeID, progress: Progress) -> bool:
    """Sends the entries that the follower lacks, as far as the inflight bounds allow. Returns whether it sent any
    message."""
    config, log, sent = raft.config, raft.log, False
    if progress.needs_loss_check:
        progress.needs_loss_check = False
        _check_for_loss(raft, node, progress)
    while not progress.is_paused(
        messages_max=config.max_inflight_appends, bytes_max=config.max_inflight_bytes
    ):
        if progress.next > log.last_index and (sent or progress.state == ProgressState.REPLICATE):
            break
        prev_term = log.term(progress.next - 1)
        if prev_term is None:
            return _send_snapshot(raft, node, progress) or sent
        if progress.next > log.stored:
            entries = log.slice(progress.next, log.last_index, bytes_max=config.max_append_bytes)
        elif progress.state == ProgressState.REPLICATE:
            _read_stored(raft, node, progress)
            break
        else:
            entries = []  # a probe only tests the preceding entry, so it needs no entries from disk
        _send_entries(raft, node, progress, prev_term, entries)
        sent = True
    return sent


def _send_entries(
    raft: Raft, node: NodeID, progress: Progress, prev_term: Term, entries: list[Entry]
) -> None:
    committed, prev_index = raft.log.committed, progress.next - 1
    raft.send(AppendEntries(raft.id, node, raft.term, prev_index, prev_term, entries, committed))
    last = entries[-1].index if entries else prev_index
    progress.commit_sent = max(progress.commit_sent, min(committed, last))
    progress.sent(last, sum(len(entry.data) for entry in entries))


def _read_stored(raft: Raft, node: NodeID, progress: Progress) -> None:
    """Asks the driver for the follower's next entries, which are not in memory."""
    first, log = progress.next, raft.log
    term = log.term(first)
    assert term is not None, f"{first} is compacted"
    progress.reading = first
    raft.to_read.append(StoredEntries(node, first, log.last_stored_of_term(first), term))


def send_stored(raft: Raft, wanted: StoredEntries, entries: list[Entry]) -> None:
    """Sends entries that the driver has read. `entries` is empty if they are no longer on disk."""
    progress, log = raft.progress.get(wanted.follower), raft.log
    if progress is None or progress.reading != wanted.first:
        return
    progress.reading = 0
    prev_term = log.term(wanted.first - 1)
    if progress.next != wanted.first:
        return
    if entries and prev_term is not None:
        _send_entries(raft, wanted.follower, progress, prev_term, entries)
    elif wanted.first > log.base:
        log.compact(log.stored)  # so that the follower gets a snapshot


def _check_for_loss(raft: Raft, node: NodeID, progress: Progress) -> None:
    """Checks whether earlier appends were lost, by sending an empty append that follows the last entry sent. A follower
    that has missed any of the sent entries rejects the append, and is then probed. If the last entry sent is compacted,
    the leader probes immediately to find out whether the follower needs a snapshot."""
    if progress.state != ProgressState.REPLICATE:
        return
    prev_index = progress.next - 1
    prev_term = raft.log.term(prev_index)
    if prev_term is None:
        progress.become_probe()
    else:
        raft.send(AppendEntries(raft.id, node, raft.term, prev_index, prev_term, [], raft.log.committed))


def _send_snapshot(raft: Raft, node: NodeID, progress: Progress) -> bool:
    """Asks the driver to send a snapshot. Returns False if the follower is unresponsive, to avoid wasted work."""
    if not progress.recent_active:
        return False
    term = raft.log.term(raft.log.applied)
    assert term is not None, f"applied {raft.log.applied} is not in the log after {raft.log.base}"
    meta = SnapshotMeta(raft.log.applied, term, raft.log.conf_at(raft.log.applied))
    progress.become_snapshot(meta.index)
    raft.send(InstallSnapshot(raft.id, node, raft.term, meta))
    return True


def transfer_to_longest_log(raft: Raft) -> None:
    """Transfers leadership to the voter with the longest log, unless a transfer is under way."""
    others = [node for node in raft.conf.voters if node != raft.id]
    if others and not raft.transfer_to:
        transfer(raft, max(others, key=lambda node: raft.progress[node].match))


def transfer(raft: Raft, to: NodeID) -> None:
    """Transfers leadership to a voter as soon as it has the entire log (thesis 3.10). Proposals are rejected during the
    transfer. Does nothing if another voter was already told to campaign, because two candidates would split the
    vote."""
    progress = raft.progress.get(to)
    if progress is None or to == raft.id or to not in raft.conf.voters:
        return
    if raft.transfer_to not in (NOBODY, to) and raft.progress[raft.transfer_to].match == raft.log.last_index:
        return
    raft.transfer_to = to
    raft.transfer_elapsed = 0  # not election_elapsed, so that a transfer does not delay the quorum check
    if progress.match == raft.log.last_index:
        raft.send(TimeoutNow(raft.id, to, raft.term))
