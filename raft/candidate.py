"""The behavior of candidates, and of pre-candidates, which only ask whether they could win an election (thesis 9.6)."""

from typing import TYPE_CHECKING

from raft import follower, membership
from raft.messages import (
    AppendEntries,
    Heartbeat,
    InstallSnapshot,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raft.types import NOBODY, Role

if TYPE_CHECKING:
    from raft.raft import Raft


def start_pre_vote(raft: Raft) -> None:
    raft.become_pre_candidate()
    log = raft.log
    for node in membership.voters_of(raft.conf):
        if node != raft.id:
            raft.send(PreVoteRequest(raft.id, node, raft.term + 1, log.last_index, log.last_term))
    record_vote(raft, raft.id, granted=True)


def start_election(raft: Raft, *, force: bool = False) -> None:
    """Enters a new term, votes for this node and requests votes from the other voters. The node's own vote counts only
    once it is on disk (RawNode.persisted). Otherwise the node could vote for another node in the same term after a
    crash."""
    raft.become_candidate()
    log = raft.log
    for node in membership.voters_of(raft.conf):
        if node != raft.id:
            request = VoteRequest(raft.id, node, raft.term, log.last_index, log.last_term, force)
            raft.send_after_persist(request)


def record_vote(raft: Raft, node: int, *, granted: bool) -> None:
    """Counts the first response of each node. Ends the election if it is won or lost."""
    raft.votes.setdefault(node, granted)
    result = membership.vote_result(raft.conf, raft.votes)
    if result is True:
        if raft.role == Role.PRE_CANDIDATE:
            start_election(raft)
        else:
            raft.become_leader()
    elif result is False:
        raft.become_follower(raft.term, NOBODY)


def step(raft: Raft, message: Message) -> None:
    if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
        # Another candidate has won this term.
        raft.become_follower(raft.term, message.sender)
        follower.step(raft, message)
    elif isinstance(message, VoteResponse):
        if raft.role == Role.CANDIDATE:
            record_vote(raft, message.sender, granted=message.granted)
    elif isinstance(message, PreVoteResponse):
        # A grant carries the requested term. A grant with any other term answers an older request, and must not be
        # counted (bug 33 of Xraft).
        expected_term = raft.term + 1 if message.granted else raft.term
        if raft.role == Role.PRE_CANDIDATE and message.term == expected_term:
            record_vote(raft, message.sender, granted=message.granted)
    elif isinstance(message, ReadIndexRequest):
        raft.send(ReadIndexResponse(raft.id, message.sender, raft.term, message.context, 0, False))
    elif isinstance(message, TimeoutNow):
        raft.campaign(force=True)
