"""Raft's invariants, for tests to check after every event. check_state checks one node, check_delta one step of a node,
and ClusterHistory all nodes together. A failure names the invariant, the node and the values. The indexes in I2 are
attributes of RaftLog (log.py).

 I1  match < next in every follower's Progress, and match never decreases while a leader leads
 I2  base ≤ applied ≤ applying ≤ committed ≤ last, and base ≤ durable ≤ writing ≤ last; stored ≤ applied and durable
 I3  the term and the commit index never decrease, and the vote never changes within a term
 I4  a term has at most one leader
 I5  the entry committed at an index is the same on every node and never changes (log matching, state machine safety)
 I6  a new leader holds every entry that was committed in an earlier term (leader completeness). Entries of later terms
     do not count: a candidate whose own vote was slow to reach its disk may still win a term that is over
 I7  terms never decrease along a log
 I8  the quorums of successive configurations overlap. When a leader appends a configuration, at most one is
     uncommitted, or two if the second reverts the voters that the first added. A later leader may know of fewer commits
"""

from dataclasses import dataclass, field
from itertools import pairwise

from raft import membership
from raft.raft import Raft
from raft.types import Index, NodeID, Role, Term


class InvariantViolated(AssertionError):
    """An invariant does not hold. The message begins with its number."""


def _name(raft: Raft) -> str:
    return f"n{raft.id}@{raft.term}"


@dataclass(slots=True)
class Observed:
    """A node's values before a step, for check_delta to compare with."""

    term: Term
    vote: NodeID
    commit: Index
    role: Role
    match: list[tuple[NodeID, Index]]


def observe(raft: Raft) -> Observed:
    match = [(node, progress.match) for node, progress in raft.progress.items()] if raft.progress else []
    return Observed(raft.term, raft.vote, raft.log.committed, raft.role, match)


def check_state(raft: Raft) -> None:
    """Checks I1, I2, I7, I8 and the fields of a leader, on one node between two steps."""
    log = raft.log
    last = log.last_index
    if not (log.base <= log.applied <= log.applying <= log.committed <= last):
        raise InvariantViolated(
            f"I2 {_name(raft)}: base {log.base} applied {log.applied} applying {log.applying} "
            f"committed {log.committed} last {last}"
        )
    if not (log.base <= log.durable <= log.writing <= last):
        raise InvariantViolated(
            f"I2 {_name(raft)}: base {log.base} durable {log.durable} writing {log.writing} last {last}"
        )
    if not (log.base <= log.stored <= log.applied and log.stored <= log.durable):
        raise InvariantViolated(
            f"I2 {_name(raft)}: base {log.base} stored {log.stored} applied {log.applied} durable {log.durable}"
        )
    if log.last_term > raft.term:
        raise InvariantViolated(f"I7 {_name(raft)}: last term {log.last_term} is beyond its own")
    for node, progress in raft.progress.items():
        if progress.match >= progress.next:
            raise InvariantViolated(f"I1 {_name(raft)}: n{node} match {progress.match} next {progress.next}")
    for (_, old), (index, new) in pairwise(log.configs):
        if not membership.overlap(old, new):
            raise InvariantViolated(f"I8 {_name(raft)}: {new} at {index} follows {old}")
    if raft.role == Role.LEADER:
        if raft.leader_id != raft.id:
            raise InvariantViolated(f"I4 {_name(raft)}: a leader that follows n{raft.leader_id}")
        *uncommitted, committed_conf = log.possible_confs()
        # A configuration from an earlier term was checked on the leader that appended it, which knew of more commits.
        is_from_this_term = log.term(log.conf_index) == raft.term
        if is_from_this_term and not (
            len(uncommitted) < 2 or (len(uncommitted) == 2 and uncommitted[0].voters == committed_conf.voters)
        ):
            raise InvariantViolated(
                f"I8 {_name(raft)}: configurations at {[index for index, _ in log.configs]}, committed {log.committed}"
            )
        members = membership.members_of(raft.conf)
        if set(raft.progress) != set(members):
            raise InvariantViolated(
                f"I8 {_name(raft)}: replicates to {sorted(raft.progress)}, members are {members}"
            )


def check_delta(before: Observed, raft: Raft) -> None:
    """Checks I1 and I3 over one step of one node."""
    if raft.term < before.term:
        raise InvariantViolated(f"I3 {_name(raft)}: term fell from {before.term}")
    if raft.term == before.term and before.vote:
        if raft.vote != before.vote:
            raise InvariantViolated(f"I3 {_name(raft)}: vote changed from n{before.vote} to n{raft.vote}")
    commit = raft.log.committed
    if commit < before.commit:
        raise InvariantViolated(f"I3 {_name(raft)}: commit fell from {before.commit} to {commit}")
    if raft.role == before.role == Role.LEADER and raft.term == before.term:
        for node, match in before.match:
            progress = raft.progress.get(node)
            if not (progress is None or progress.match >= match):
                raise InvariantViolated(f"I1 {_name(raft)}: match of n{node} fell from {match}")


@dataclass(slots=True)
class ClusterHistory:
    """Every entry that any node has committed, and the leader of each term."""

    leaders: dict[Term, NodeID] = field(default_factory=dict)
    committed: dict[Index, tuple[Term, bytes]] = field(default_factory=dict)  # each entry's term and data
    # The term in which each entry was first committed.
    committed_in: dict[Index, Term] = field(default_factory=dict)
    highest: Index = 0  # the highest commit index of any node
    _checked: dict[NodeID, Index] = field(default_factory=dict)  # the last index checked on each node

    def check(self, raft: Raft) -> None:
        """Checks I4 and I5 after a step of one node."""
        if raft.role == Role.LEADER:
            first_leader = self.leaders.setdefault(raft.term, raft.id)
            if first_leader != raft.id:
                raise InvariantViolated(
                    f"I4 term {raft.term} has two leaders: n{first_leader} and n{raft.id}"
                )
        self._check_committed(raft)

    def became_leader(self, raft: Raft) -> None:
        """Checks I6 when a node becomes leader, for the last 200 committed entries. Compacted entries
        are not checked: the state machine holds them."""
        log = raft.log
        for index in range(max(log.first_index, self.highest - 200), self.highest + 1):
            term = log.term(index)
            if self.committed_in.get(index, raft.term) >= raft.term:
                continue
            expected_term = self.committed[index][0]
            if term != expected_term:
                raise InvariantViolated(
                    f"I6 n{raft.id}@{raft.term} leads without committed {index}@{expected_term} (has {term})"
                )

    def restarted(self, node: NodeID) -> None:
        self._checked.pop(node, None)

    def _check_committed(self, raft: Raft) -> None:
        log = raft.log
        checked = self._checked.get(raft.id, 0)
        if log.committed <= checked:
            return
        first = max(checked, log.stored) + 1
        for index in range(first, log.committed + 1):
            entry = log.entry(index)
            first_commit = self.committed.setdefault(index, (entry.term, entry.data))
            self.committed_in.setdefault(index, raft.term)
            if first_commit != (entry.term, entry.data):
                raise InvariantViolated(
                    f"I5 n{raft.id}@{raft.term} commits {entry}, committed before as {index}@{first_commit[0]}"
                )
        self._checked[raft.id] = log.committed
        self.highest = max(self.highest, log.committed)
