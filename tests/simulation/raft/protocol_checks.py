"""Checks each node against the messages delivered to it and the contents of its disk. The invariants of raft/, by
contrast, examine the state that the node itself reports.

Quorums are computed independently here, so that a bug in raft/membership.py cannot go unnoticed.
"""

from collections import defaultdict

from raft import (
    AppendEntries,
    AppendResponse,
    CommitNotice,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    ReadIndexRequest,
    ReadIndexResponse,
    VoteResponse,
    membership,
)
from raft.invariants import InvariantViolated


def is_quorum(conf, nodes):
    def majority(voters):
        return not voters or 2 * sum(voter in nodes for voter in voters) > len(voters)

    return majority(conf.voters) and majority(conf.voters_outgoing)


class ProtocolChecks:
    """Checks invariants across all nodes of a cluster. Raises InvariantViolated."""

    def __init__(self):
        self._time = 0
        # A leadership is a (term, leader ID) pair.
        self._votes = defaultdict(set)  # leadership -> the nodes that granted their vote
        self._acknowledged = defaultdict(dict)  # leadership -> follower -> last acknowledged index
        self._rounds = {}  # (leadership, number of a heartbeat round) -> time at which the round began
        self._heard = defaultdict(dict)  # leadership -> follower -> start of its last confirmed round
        self._reads = {}  # context of a read -> time at which it reached the leader

    def sent(self, node, message):
        if isinstance(message, InstallSnapshot):
            index, _, conf = node.state_at(message.meta.index)
            if message.meta.conf_state != conf:
                raise InvariantViolated(f"n{node.id}@{message.term} sends a snapshot at {index} in {conf}")
        if isinstance(message, Heartbeat) and message.context:
            self._time += 1
            self._rounds.setdefault(((message.term, message.sender), message.context), self._time)
        elif isinstance(message, ReadIndexResponse) and message.ok:
            self.read(node, message.context)

    def delivered(self, node, message):
        """Records a message just before the node receives it."""
        leadership = message.term, message.to
        if isinstance(message, VoteResponse) and message.granted:
            self._votes[leadership].add(message.sender)
        elif isinstance(message, AppendResponse) and not message.reject:
            acknowledged = self._acknowledged[leadership]
            acknowledged[message.sender] = max(acknowledged.get(message.sender, 0), message.index)
        elif isinstance(message, HeartbeatResponse) and message.context:
            heard, began = self._heard[leadership], self._rounds[leadership, message.context]
            heard[message.sender] = max(heard.get(message.sender, 0), began)
        elif isinstance(message, ReadIndexRequest):
            self.asked(message.context)

    def asked(self, context):
        """Records that a read has reached a leader."""
        self._time += 1
        self._reads.setdefault(context, self._time)

    def restarted(self, node):
        """Checks that a restarted node remembers its term, its vote, and the newest configuration in its log."""
        raft, state = node.raw, node.disk.hard_state
        if raft.term < state.term or (raft.term == state.term and raft.vote != state.vote):
            raise InvariantViolated(f"n{node.id}@{raft.term} forgets {state}")
        changes = [entry for entry in node.disk.entries if entry.kind == EntryKind.CONFIG]
        conf = membership.decode(changes[-1].data)[0] if changes else node.applied[-1][2]
        if raft.conf != conf:
            raise InvariantViolated(f"n{node.id}@{raft.term} restarts in {raft.conf}, its log says {conf}")

    def elected(self, node):
        """Checks that a new leader has the votes of a quorum. Its own vote counts only if it is durable."""
        raft, state = node.raw, node.disk.hard_state
        own = {node.id} if (state.term, state.vote) == (raft.term, node.id) else set()
        votes = own | self._votes[raft.term, node.id]
        if not is_quorum(raft.conf, votes):
            raise InvariantViolated(f"n{node.id}@{raft.term} leads with votes of {sorted(votes)}")

    def committed(self, node, before, conf, message=None):
        """Checks that a leader commits only an entry of its term that is durable on a quorum, and that a follower
        commits only entries that the message covers. `before` and `conf` are the commit index and the configuration
        before the step."""
        raft = node.raw
        index = raft.log.committed
        if index == before:
            return
        if isinstance(message, InstallSnapshot):
            meta = message.meta
            # If the snapshot was not installed, the log had the entry.
            is_installed = raft.log.base == raft.log.last_index == meta.index
            if is_installed and raft.conf != meta.conf_state:
                raise InvariantViolated(f"n{node.id}@{raft.term} installs {meta}, and is in {raft.conf}")
        elif isinstance(message, AppendEntries | Heartbeat | CommitNotice):
            covered = message.commit
            if isinstance(message, AppendEntries):
                covered = min(covered, message.prev_index + len(message.entries))
            if index > covered:
                raise InvariantViolated(f"n{node.id}@{raft.term} commits {index}, was told {covered}")
        elif node.raw.is_leader:
            term = raft.log.term(index)
            holders = {peer for peer, last in self._acknowledged[raft.term, node.id].items() if last >= index}
            if node.disk.base.index > index or node.disk.term_at(index) == term:
                holders.add(node.id)
            if term != raft.term or not is_quorum(conf, holders):
                raise InvariantViolated(f"n{node.id}@{raft.term} commits {index}@{term}, held by {holders}")

    def written(self, node):
        """Checks that the node's entire log is on its disk or is being written."""
        log, disk = node.raw.log, node.disk
        last = disk.last
        for ready in reversed(disk.writing):
            if ready.entries or ready.snapshot is not None:
                last = ready.entries[-1] if ready.entries else ready.snapshot
                break
        index = log.last_index
        if index > log.base and (last.index != index or last.term != log.last_term):
            raise InvariantViolated(f"n{node.id}@{node.raw.term} has {index}@{log.last_term}, writes {last}")

    def configured(self, node):
        """Checks that a leader changes the configuration only after it has committed an entry of its term."""
        raft = node.raw
        if node.raw.is_leader and raft.log.term(raft.log.committed) != raft.term:
            raise InvariantViolated(
                f"n{node.id}@{raft.term} changes the configuration before it has committed"
            )

    def read(self, node, context):
        """Checks that a leader serves a read only after it has committed an entry of its term, and a quorum has
        confirmed a heartbeat round that began after the read arrived."""
        raft = node.raw
        if not node.raw.is_leader or context not in self._reads:
            return
        asked_at = self._reads[context]
        heard = {
            peer for peer, confirmed_at in self._heard[raft.term, node.id].items() if confirmed_at > asked_at
        } | {node.id}
        if not is_quorum(raft.conf, heard) or raft.log.term(raft.log.committed) != raft.term:
            raise InvariantViolated(
                f"n{node.id}@{raft.term} answers read {context}, heard by {sorted(heard)}"
            )
