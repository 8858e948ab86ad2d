"""Mutants of elections, terms and votes. Each mutant injects a bug that a real store has had. Its docstring starts with
the bug's row in the catalogue of bugs (FOUND.md).
"""

from raft import Raft, RawNode, candidate, leader, membership
from raft.log import RaftLog
from tests.simulation.mutants.patches import both, describe, edited, instead_of, replaced

vote_not_persisted = edited(Raft._answer_vote, "self.send_after_persist", "self.messages.append")
"""1: a vote is sent before it is on the disk."""


@instead_of(RawNode, "ready")
def term_not_persisted(original, self):
    """2: a new term alone is not written to the disk."""
    ready = original(self)
    if ready.hard_state is not None and not ready.entries:
        ready.hard_state = None
    return ready


vote_lost_on_step_down = edited(Raft._reset, "self.votes = {}", "self.votes, self.vote = {}, NOBODY")
"""3: a node that steps down within a term forgets its vote."""
vote_without_log_check = replaced(RaftLog, "is_up_to_date", lambda self, last_index, last_term: True)
"""9: a node votes for a candidate whose log is behind its own (thesis 3.6.1)."""
one_vote_is_enough = edited(membership._won, "len(voters) // 2 + 1", "max(1, len(voters) // 2)")
"""9: half of the votes, rounded down, elect a leader."""
no_check_quorum = replaced(leader, "_heard_from_quorum", lambda raft: True)
"""7: a leader without contact to a quorum does not step down."""
stale_term_obeyed = edited(
    Raft.step, "< self.term:", "< self.term and not isinstance(message, AppendEntries | Heartbeat):"
)
"""9: a follower accepts an append of an older term."""


@instead_of(candidate, "start_election")
def self_vote_counted_before_persist(original, raft, *, force=False):
    """1: a candidate counts its own vote before it is on the disk."""
    original(raft, force=force)
    candidate.record_vote(raft, raft.id, granted=True)


vote_forgotten_at_restart = edited(Raft.__init__, "hard_state.vote if self.term == hard_state.term else ", "")
"""1: a restarted node remembers its term, but not its vote."""
vote_given_twice = edited(Raft._answer_vote, "free and ", "")
"""3: a node votes for several candidates in one term."""
own_vote_not_recorded = edited(Raft.become_candidate, "self.vote = self.id", "self.votes[self.id] = True")
"""2: a candidate does not record the vote for itself."""
candidate_keeps_its_term = edited(Raft.become_candidate, "self.term + 1", "max(self.term, 1)")
"""2: a candidate does not begin a new term."""
pre_vote_granted_in_own_term = edited(
    Raft._answer_pre_vote, "request.term if granted else self.term", "self.term"
)
"""4: the response to a pre-vote has the voter's term instead of the requested one."""
lower_term_not_answered = replaced(Raft, "_answer_lower_term", lambda self, message: None)
"""5: messages of lower terms are not answered, so that a node with a higher term can never rejoin."""
who_cannot_stand_never_forgets_its_leader = edited(Raft.tick, "self._may_campaign()", "True")
"""5: a learner or removed node never forgets a silent leader, and refuses to vote for others."""
leader_forgotten_never = both(
    edited(Raft._leader_is_alive, "self.election_elapsed < self.config.election_ticks", "True"),
    edited(Raft.become_pre_candidate, "NOBODY)", "self.leader_id)"),
)
"""5: a pre-candidate does not forget its leader, and refuses to vote for others."""
transfer_puts_off_the_check = edited(
    leader.transfer, "transfer_elapsed = 0", "transfer_elapsed = raft.election_elapsed = 0"
)
"""7: a leadership transfer restarts the timer of check-quorum, so that a leader without a quorum does not step
down."""
learner_does_not_vote = edited(Raft._answer_vote, "free and ", "self.id in self.conf.voters and free and ")
"""8: a voter that has not heard of its promotion refuses to vote."""
stale_votes_counted = edited(
    Raft.step, "< self.term:", "< self.term and not isinstance(message, VoteResponse):"
)
"""9: a candidate counts votes of an older term."""
pre_votes_elect = edited(
    candidate.record_vote, "start_election(raft)", "raft.become_candidate(); raft.become_leader()"
)
"""9: a candidate counts pre-votes as votes."""
anybody_votes = edited(membership._won, "1 for node in voters if votes.get(node) is True", "votes.values()")
"""10: a candidate counts votes of nodes that are not voters."""
term_sent_before_persist = replaced(Raft, "send", lambda self, message: self.messages.append(message))
"""1: messages are sent in a new term before that term is on the disk."""
restart_in_the_term_of_the_log = edited(
    Raft.__init__, "max(hard_state.term, self.log.last_term)", "self.log.last_term"
)
"""2: after a restart the term is that of the last entry, not the one on the disk."""
follower_of_two_leaders = edited(
    candidate.step, "isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)", "False"
)
"""9: a candidate ignores the leader of its own term."""

describe(__name__)
