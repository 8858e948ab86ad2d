"""The messages between nodes, one class each. All begin with `sender`, `to` and `term`.

`term` is the sender's term. The exceptions are PreVoteRequest and a granted PreVoteResponse: they carry the term that
the candidate would campaign in, because a pre-vote does not change any node's term.
"""

from dataclasses import dataclass

from raft.log import Entry
from raft.types import Index, NodeID, SnapshotMeta, Term


@dataclass(slots=True)
class PreVoteRequest:
    """Asks whether the receiver would vote for the sender in this term (thesis 9.6)."""

    sender: NodeID
    to: NodeID
    term: Term
    last_index: Index
    last_term: Term


@dataclass(slots=True)
class PreVoteResponse:
    sender: NodeID
    to: NodeID
    term: Term
    granted: bool


@dataclass(slots=True)
class VoteRequest:
    """Asks for a vote. `force` means that the leader transferred its leadership to the sender, so voters respond even
    if they still hear from that leader."""

    sender: NodeID
    to: NodeID
    term: Term
    last_index: Index
    last_term: Term
    force: bool = False


@dataclass(slots=True)
class VoteResponse:
    sender: NodeID
    to: NodeID
    term: Term
    granted: bool


@dataclass(slots=True, init=False)
class AppendEntries:
    """Carries the entries that directly follow the entry with index `prev_index` and term `prev_term`, and the leader's
    commit index."""

    sender: NodeID
    to: NodeID
    term: Term
    prev_index: Index
    prev_term: Term
    entries: list[Entry]
    commit: Index

    def __init__(
        self,
        sender: NodeID,
        to: NodeID,
        term: Term,
        prev_index: Index,
        prev_term: Term,
        entries: list[Entry] | None = None,
        commit: Index = 0,
    ) -> None:
        self.sender = sender
        self.to = to
        self.term = term
        self.prev_index = prev_index
        self.prev_term = prev_term
        self.entries = [] if entries is None else entries
        self.commit = commit


@dataclass(slots=True, init=False)
class AppendResponse:
    """Answers AppendEntries.

    Accepted: the sender's log equals the leader's up to index, and is durable up to there.
    Rejected: index is the prev_index that did not match. The logs differ after hint_index, whose term is hint_term in
    the sender's log."""

    sender: NodeID
    to: NodeID
    term: Term
    index: Index
    reject: bool
    hint_index: Index
    hint_term: Term

    def __init__(
        self,
        sender: NodeID,
        to: NodeID,
        term: Term,
        index: Index,
        reject: bool = False,
        hint_index: Index = 0,
        hint_term: Term = 0,
    ) -> None:
        self.sender = sender
        self.to = to
        self.term = term
        self.index = index
        self.reject = reject
        self.hint_index = hint_index
        self.hint_term = hint_term


@dataclass(slots=True)
class Heartbeat:
    """Asserts leadership. `commit` is never above what this follower has acknowledged. `context` identifies the round
    of linearizable reads that the response confirms (reads.py), or is 0."""

    sender: NodeID
    to: NodeID
    term: Term
    commit: Index
    context: int = 0


@dataclass(slots=True)
class HeartbeatResponse:
    sender: NodeID
    to: NodeID
    term: Term
    context: int = 0


@dataclass(slots=True, init=False)
class CommitNotice:
    """Notifies a follower of a new commit index when there are no entries to send. It has no response. `commit` is
    never above what the follower has acknowledged."""

    sender: NodeID
    to: NodeID
    term: Term
    commit: Index

    def __init__(self, sender: NodeID, to: NodeID, term: Term, commit: Index) -> None:
        self.sender = sender
        self.to = to
        self.term = term
        self.commit = commit


@dataclass(slots=True)
class InstallSnapshot:
    """Sent when a follower needs entries that the leader's log no longer holds. The driver transfers the snapshot's
    data, and passes this message to the receiving node's step() once all data is on that node's disk."""

    sender: NodeID
    to: NodeID
    term: Term
    meta: SnapshotMeta


@dataclass(slots=True)
class ReadIndexRequest:
    sender: NodeID
    to: NodeID
    term: Term
    context: int


@dataclass(slots=True)
class ReadIndexResponse:
    sender: NodeID
    to: NodeID
    term: Term
    context: int
    index: Index
    ok: bool


@dataclass(slots=True)
class TimeoutNow:
    """The leader transfers its leadership: the receiver campaigns immediately (thesis 3.10)."""

    sender: NodeID
    to: NodeID
    term: Term


Message = (
    PreVoteRequest
    | PreVoteResponse
    | VoteRequest
    | VoteResponse
    | AppendEntries
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | CommitNotice
    | InstallSnapshot
    | ReadIndexRequest
    | ReadIndexResponse
    | TimeoutNow
)
