"""The basic types of Raft's log, state and messages, and the errors that RawNode raises.

Notation in traces and assertions: `n2@4` is node 2 in term 4, `10@4` is the entry at index 10 with term 4.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

Term = int
Index = int
NodeID = int

NOBODY: Final[NodeID] = 0
"""Stands for "has not voted" and "no leader known". Node ids are positive."""


class Role(IntEnum):
    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


@dataclass(slots=True, frozen=True)
class ConfState:
    """A cluster configuration. It is joint while voters_outgoing is not empty: then elections and commits need a
    majority of both sets of voters (thesis 4.3). All ids are in ascending order."""

    voters: tuple[NodeID, ...]
    voters_outgoing: tuple[NodeID, ...] = ()  # the old voters
    learners: tuple[NodeID, ...] = ()
    learners_next: tuple[NodeID, ...] = ()  # old voters that become learners after the joint configuration
    auto_leave: bool = False  # the leader leaves the joint configuration once it is committed


@dataclass(slots=True, frozen=True)
class SnapshotMeta:
    """The last entry that a snapshot covers, and the configuration as of that entry. The log begins after it."""

    index: Index
    term: Term
    conf_state: ConfState

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


@dataclass(slots=True, frozen=True)
class StoredEntries:
    """Entries that a follower needs, and that are only on the leader's disk. All of them have the same term."""

    follower: NodeID
    first: Index
    last: Index
    term: Term


class ProposalDropped(Exception):
    """The proposal was not appended to the log, so it is safe to propose it again."""

    def __init__(self, leader_id: NodeID, reason: str) -> None:
        super().__init__(f"{reason} (leader: {leader_id or 'none'})")
        self.leader_id = leader_id
        self.reason = reason


class EntriesLost(Exception):
    """This node acknowledged entries that its log no longer holds: its disk was restored from an older copy. Votes may
    be lost too, so the node must stop taking part in the cluster."""

    def __init__(self, acknowledged: Index, last: Index) -> None:
        super().__init__(f"acknowledged up to {acknowledged}, the log ends at {last}")
        self.acknowledged = acknowledged
        self.last = last
