"""The state of one node, its role changes and its votes. The modules follower, candidate and leader implement the
roles.

Every message enters through step(), which compares terms first: a higher term makes this node a follower, and a message
with a lower term is answered only so that its sender learns the current term. Peers' messages are untrusted: an invalid
message is dropped. Assertions check this node's own state and stay on in production.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from raft import candidate, follower, leader, membership
from raft.log import Entry, HardState, RaftLog, Terms
from raft.messages import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    InstallSnapshot,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    ReadIndexResponse,
    VoteRequest,
    VoteResponse,
)
from raft.progress import Progress
from raft.reads import LeaderReads, ReadState
from raft.types import NOBODY, ConfState, EntriesLost, Index, NodeID, Role, SnapshotMeta, StoredEntries, Term


@dataclass(frozen=True)
class Config:
    """The settings of a node. Times are in ticks, whose length the driver chooses. Inflight limits are per follower."""

    id: NodeID
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    max_append_bytes: int = 1 << 20
    max_inflight_appends: int = 256
    max_inflight_bytes: int = 64 << 20
    max_uncommitted_bytes: int = 256 << 20
    max_committed_bytes_per_ready: int = 8 << 20
    # The default is unlimited. A lower limit requires a driver that reads evicted entries from its disk
    # (Ready.to_read).
    max_log_bytes_in_memory: int = 1 << 62
    # Above this many bytes of entries in memory, a node accepts no new entries until it has applied and written the
    # committed entries.
    log_backpressure_bytes: int = 1 << 62

    def __post_init__(self) -> None:
        if self.id <= 0:
            raise ValueError(f"invalid node ID {self.id}: expected a positive number")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError(f"heartbeat {self.heartbeat_ticks} must be below election {self.election_ticks}")


class Raft:
    """The complete state of one node. A driver uses the subclass node.RawNode, which also tells the driver what to
    write, send and apply."""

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
        self.config = config
        self.id = config.id
        self.random = random
        self.trace: Callable[[str], None] | None = None  # receives one line per state change
        commit = max(hard_state.commit, snapshot.index)
        self.log = RaftLog(
            base=snapshot.index,
            base_term=snapshot.term,
            entries=entries,
            committed=commit,
            conf=snapshot.conf_state,
            conf_index=max(snapshot.index, applied),
            terms=stored,
        )
        self.term: Term = max(hard_state.term, self.log.last_term)
        self.vote: NodeID = hard_state.vote if self.term == hard_state.term else NOBODY
        self.role = Role.FOLLOWER
        self.leader_id: NodeID = NOBODY
        self.durable_term: Term = hard_state.term  # the newest term that the driver has reported as durable
        self.silence = follower.LeaderSilence(config.election_ticks, config.heartbeat_ticks)
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.election_timeout = 0
        self.votes: dict[NodeID, bool] = {}
        self.progress: dict[NodeID, Progress] = {}
        self.followers: list[tuple[NodeID, Progress]] = []
        self.followers_of: tuple[ConfState | None, dict[NodeID, Progress] | None] = (None, None)
        """`followers` caches the result of leader.followers(). `followers_of` is the cache key: the configuration and
        the progress table from which the result was computed."""
        self.reads = LeaderReads()
        self.uncommitted_bytes = 0
        self.transfer_to: NodeID = NOBODY
        self.transfer_elapsed = 0
        self.forwarded_reads: set[int] = set()  # contexts of the reads that this follower sent to the leader
        self.has_ignored_append = False  # because of a backlog; see follower.resume_appends()
        # Output for the next Ready
        self.messages: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.read_states: list[ReadState] = []
        self.reads_failed: list[int] = []
        self.restored: SnapshotMeta | None = None  # a received snapshot that the driver must install
        self.to_read: list[StoredEntries] = []
        self.reset_election_timeout()

    def __repr__(self) -> str:
        log, role = self.log, self.role.name.lower()
        last = f"{log.last_index}@{log.last_term}"
        return f"<Raft n{self.id}@{self.term} {role} leader={self.leader_id} last={last} committed={log.committed}>"

    @property
    def conf(self) -> ConfState:
        """The configuration in force: the newest in the log, committed or not."""
        return self.log.conf

    # Sending

    def send(self, message: Message) -> None:
        """Sends a message that promises no durable state other than the term. The message goes out immediately if the
        term is on disk, and otherwise after the pending write."""
        if self.durable_term == self.term:
            self.messages.append(message)
        else:
            self.messages_after_persist.append(message)

    def send_after_persist(self, message: Message) -> None:
        """Sends a message after the pending write, because the message promises durable state such as a vote."""
        self.messages_after_persist.append(message)

    def emit(self, text: str) -> None:
        """Passes a line to `trace`, if tracing is on."""
        if self.trace is not None:
            self.trace(f"n{self.id}@{self.term} {text}")

    # Changing role

    def _set_role(self, role: Role, leader_id: NodeID) -> None:
        old, self.role = self.role, role
        leader_changed = leader_id != self.leader_id
        if leader_changed:
            self.silence.follow_another()
        self.leader_id = leader_id
        if leader_changed and self.forwarded_reads:
            self.reads_failed += sorted(self.forwarded_reads)
            self.forwarded_reads.clear()
        if old != role or leader_changed:
            self.emit(f"{old.name.lower()} => {role.name.lower()} leader={leader_id}")

    def _reset(self, term: Term) -> None:
        """Clears the state of the previous role. The vote is cleared only with a new term; otherwise this node could
        vote twice in one term (a bug that Redpanda had)."""
        if self.role == Role.LEADER:
            leader.fail_pending_reads(self)
        if term != self.term:
            assert term > self.term, f"n{self.id}: term would fall from {self.term} to {term}"
            self.term, self.vote = term, NOBODY
        self.election_elapsed = self.heartbeat_elapsed = 0
        self.votes = {}
        self.progress = {}
        self.transfer_to = NOBODY
        self.uncommitted_bytes = 0
        self.reset_election_timeout()

    def become_follower(self, term: Term, leader_id: NodeID) -> None:
        self._reset(term)
        self._set_role(Role.FOLLOWER, leader_id)

    def become_pre_candidate(self) -> None:
        """Term and vote stay as they are, so a node that cannot win does not disturb the leader (thesis 9.6)."""
        assert self.role != Role.LEADER, f"n{self.id}: a leader does not campaign"
        self.votes = {}
        self.election_elapsed = 0
        self.reset_election_timeout()
        self._set_role(Role.PRE_CANDIDATE, NOBODY)

    def become_candidate(self) -> None:
        assert self.role != Role.LEADER, f"n{self.id}: a leader does not campaign"
        self._reset(self.term + 1)
        self.vote = self.id
        self._set_role(Role.CANDIDATE, NOBODY)

    def become_leader(self) -> None:
        assert self.role == Role.CANDIDATE, f"n{self.id}: {self.role.name} cannot become leader"
        self._reset(self.term)
        self.reads = LeaderReads()
        self._set_role(Role.LEADER, self.id)
        leader.start_leading(self)

    def reset_election_timeout(self) -> None:
        ticks = self.config.election_ticks
        self.election_timeout = ticks + self.random.randrange(ticks)

    # Time

    def tick(self) -> None:
        if self.role == Role.LEADER:
            leader.tick(self)
            return
        self.election_elapsed += 1
        if self.leader_id:
            self.silence.tick()
            if 0 < self.silence.limit <= self.election_elapsed:
                self._elect_without_leader(wait_ticks=1)
                return
        if self.election_elapsed < self.election_timeout:
            return
        if self._may_campaign():
            self.election_elapsed = 0
            self.campaign()
        elif self.leader_id:
            # This node cannot campaign, but it must forget the leader, or it would keep rejecting vote requests.
            self.become_follower(self.term, NOBODY)

    def campaign(self, *, force: bool = False) -> None:
        """Starts an election. `force` means that the leader requested it, so the pre-vote is skipped."""
        if self.role == Role.LEADER or not self._may_campaign():
            return
        if self.config.pre_vote and not force:
            candidate.start_pre_vote(self)
        else:
            candidate.start_election(self, force=force)

    def report_process_ended(self, node_id: NodeID) -> None:
        """Reports that a node's process seems to have exited: it closed its connection, and its port refuses new ones.
        If that node was the leader, the election starts without waiting for the timeout."""
        if node_id != NOBODY and node_id == self.leader_id:
            self._elect_without_leader(wait_ticks=0)

    def _elect_without_leader(self, wait_ticks: int) -> None:
        """Forgets the leader and starts an election. `wait_ticks` is 1 if the other voters may notice the leader's
        failure a tick later than this node.

        The leader's failure is only a guess. If the guess is wrong, followers that still hear from the leader reject
        the pre-vote, and the next heartbeat makes this node a follower again. The voters campaign one tick apart, so
        that they do not split the vote."""
        failed_leader = self.leader_id
        if self.role != Role.FOLLOWER:
            return
        self.become_follower(self.term, NOBODY)
        others = [voter for voter in membership.voters_of(self.conf) if voter != failed_leader]
        if self.id not in others:
            return
        turn = others.index(self.id)  # this node's position in the order in which the voters campaign
        if turn + wait_ticks == 0:
            self.campaign()
        else:
            self.election_timeout = turn + 1  # one more, because the current tick may be nearly over

    def _may_campaign(self) -> bool:
        """Returns whether this node is a voter. A node whose removal is in the log but not known to be committed still
        counts. Its log may be longer than the logs of all remaining voters, and then no other node can win (thesis
        4.2.2)."""
        return any(self.id in membership.voters_of(conf) for conf in self.log.possible_confs())

    # Messages

    def step(self, message: Message) -> None:
        """Handles a message from a peer. An invalid message is dropped. Raises EntriesLost."""
        if message.sender == self.id or message.to != self.id or message.sender <= 0 or message.term < 0:
            return
        if message.term > self.term:
            if not self._enter_higher_term(message):
                return
        elif message.term < self.term:
            self._answer_lower_term(message)
            return
        if isinstance(message, VoteRequest):
            self._answer_vote(message)
        elif isinstance(message, PreVoteRequest):
            self._answer_pre_vote(message)
        elif self.role == Role.LEADER:
            leader.step(self, message)
        elif self.role == Role.FOLLOWER:
            follower.step(self, message)
        else:
            candidate.step(self, message)

    def _enter_higher_term(self, message: Message) -> bool:
        """Handles a message's higher term, and returns False if the message must be ignored. A candidate must not
        depose a leader that this node still hears from (thesis 4.2.3), unless that leader asked the candidate to
        campaign."""
        if isinstance(message, VoteRequest | PreVoteRequest):
            force = isinstance(message, VoteRequest) and message.force
            if not force and self._leader_is_alive():
                return False
        if isinstance(message, PreVoteRequest):
            return True
        if isinstance(message, PreVoteResponse) and message.granted:
            return True
        if isinstance(message, Heartbeat) and message.commit > self.log.committed:
            # The commit index shows that this node acknowledged entries in the heartbeat's term. It must have stored
            # that term on disk then, so it has lost data since.
            raise EntriesLost(message.commit, self.log.last_index)
        from_leader = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
        self.become_follower(message.term, message.sender if from_leader else NOBODY)
        return True

    def _leader_is_alive(self) -> bool:
        if not self.config.check_quorum or self.leader_id == NOBODY:
            return False
        return self.election_elapsed < self.config.election_ticks

    def _answer_lower_term(self, message: Message) -> None:
        """Tells a deposed leader or a pre-candidate the current term. Without this response, a node that rejoins with a
        higher term would be ignored forever (etcd bug 8525, raft-rs bug 42)."""
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            if self.config.check_quorum or self.config.pre_vote:
                self.send(AppendResponse(self.id, message.sender, self.term, 0))
        elif isinstance(message, PreVoteRequest):
            self.send(PreVoteResponse(self.id, message.sender, self.term, False))

    def _answer_vote(self, request: VoteRequest) -> None:
        """Responds to a vote request. Learners vote too: the candidate may know of their promotion before they do."""
        free = self.vote == request.sender or (self.vote == NOBODY and self.leader_id == NOBODY)
        granted = free and self.log.is_up_to_date(request.last_index, request.last_term)
        if granted:
            self.vote = request.sender
            self.election_elapsed = 0
        self.send_after_persist(VoteResponse(self.id, request.sender, self.term, granted))
        self.emit(f"{'grants' if granted else 'refuses'} n{request.sender} its vote")

    def _answer_pre_vote(self, request: PreVoteRequest) -> None:
        """Responds to a pre-vote request. A grant carries the requested term, and a rejection carries this node's term.
        The candidate does not count responses with any other term."""
        free = (
            request.term > self.term
            or self.vote == request.sender
            or (self.vote == NOBODY and self.leader_id == NOBODY)
        )
        granted = free and self.log.is_up_to_date(request.last_index, request.last_term)
        term = request.term if granted else self.term
        self.send(PreVoteResponse(self.id, request.sender, term, granted))
        self.emit(f"{'grants' if granted else 'refuses'} n{request.sender} its pre-vote")

    # Reads

    def read_index(self, context: int) -> None:
        """Starts a linearizable read. context must be new for each attempt. The answer is in Ready.read_states or
        Ready.reads_failed."""
        if self.role == Role.LEADER:
            self.reads.queued.append((self.id, context))
        elif self.role == Role.FOLLOWER and self.leader_id:
            follower.forward_read(self, context)
        else:
            self.reads_failed.append(context)

    def answer_read(self, node: NodeID, context: int, index: int, *, ok: bool) -> None:
        if node != self.id:
            self.send(ReadIndexResponse(self.id, node, self.term, context, index, ok))
        elif ok:
            self.read_states.append(ReadState(context, index))
        else:
            self.reads_failed.append(context)
