"""Cluster configurations, their majorities, and the changes between them (thesis 4).

A CONFIG entry holds a complete configuration, and a context that only the driver reads. A node uses the newest
configuration in its log as soon as the entry is appended, committed or not (thesis 4.1), and reverts to the previous
one if the entry is truncated; raft/log.py keeps the list. The quorums of two successive configurations always overlap:

    add or remove one voter           C_old ─────────────► C_new
    change several voters             C_old ─► C_old,new ─► C_new      (C_old,new is joint, and ends once committed)
    change learners only              C_old ─────────────► C_new      (the voters are the same)

A joint configuration needs a majority of each of its two sets of voters (thesis 4.3).
"""

import struct
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Final

from raft.types import ConfState, NodeID

EMPTY_CONF: Final = ConfState(())
"""The configuration of a node that joins and has not received one yet. It has no voters, so the node never
campaigns."""

_HEAD: Final = struct.Struct(">BHHHH")
"""The header of a CONFIG entry: flags, and the sizes of voters, voters_outgoing, learners and learners_next. The 8-byte
node IDs of these four groups follow, and then the context."""
_AUTO_LEAVE: Final = 1


class ChangeKind(IntEnum):
    ADD_VOTER = 0
    ADD_LEARNER = 1
    REMOVE = 2


@dataclass(slots=True, frozen=True)
class Change:
    """One membership change. ADD_VOTER also promotes a learner, and ADD_LEARNER also demotes a voter."""

    kind: ChangeKind
    node: NodeID


class InvalidChange(ValueError):
    """These changes do not lead to a valid configuration."""


class MalformedConfig(ValueError):
    """The bytes of a CONFIG entry are not a configuration."""


def initial(voters: tuple[NodeID, ...]) -> ConfState:
    """The first configuration of a new cluster. Raises ValueError if voters is empty or has duplicates."""
    if not voters:
        raise ValueError("a configuration needs a voter")
    if len(set(voters)) != len(voters) or min(voters) <= 0:
        raise ValueError(f"voters must be distinct and positive: {voters}")
    return ConfState(voters=tuple(sorted(voters)))


def apply_changes(conf: ConfState, changes: Sequence[Change]) -> ConfState:
    """The configuration after these changes. It is joint if more than one voter changes. Raises InvalidChange."""
    if conf.voters_outgoing:
        raise InvalidChange("a joint configuration has to be left first")
    nodes = [change.node for change in changes]
    if not nodes or len(set(nodes)) != len(nodes) or min(nodes) <= 0:
        raise InvalidChange(f"changes must name distinct, positive nodes: {nodes}")
    voters, learners = set(conf.voters), set(conf.learners)
    for change in changes:
        voters.discard(change.node)
        learners.discard(change.node)
        if change.kind == ChangeKind.ADD_VOTER:
            voters.add(change.node)
        elif change.kind == ChangeKind.ADD_LEARNER:
            learners.add(change.node)
    if not voters:
        raise InvalidChange("the changes would leave no voters")
    old = set(conf.voters)
    if len(voters ^ old) <= 1:
        return ConfState(voters=_row(voters), learners=_row(learners))
    return ConfState(
        voters=_row(voters),
        voters_outgoing=conf.voters,
        learners=_row(learners - old),
        # Demoted voters keep voting in the outgoing set, and become learners when the joint configuration is left.
        learners_next=_row(learners & old),
        auto_leave=True,
    )


def leave_joint(conf: ConfState) -> ConfState:
    """The configuration that follows a joint one."""
    return ConfState(voters=conf.voters, learners=_row({*conf.learners, *conf.learners_next}))


def overlap(old: ConfState, new: ConfState) -> bool:
    """Whether `new` may follow `old`: every majority of `old` shares a node with every majority of `new`."""
    if not old.voters:
        return True  # old is the EMPTY_CONF of a joining node
    if old.voters_outgoing:
        return new == leave_joint(old)
    if new.voters_outgoing:
        return new.voters_outgoing == old.voters
    return len(set(old.voters) ^ set(new.voters)) <= 1


@lru_cache(maxsize=64)
def peers(conf: ConfState, node: NodeID) -> tuple[NodeID, ...]:
    """Returns all members except `node`, in ascending order."""
    return tuple(member for member in members_of(conf) if member != node)


def encode(conf: ConfState, context: bytes = b"") -> bytes:
    """The data of a CONFIG entry."""
    groups = (conf.voters, conf.voters_outgoing, conf.learners, conf.learners_next)
    head = _HEAD.pack(_AUTO_LEAVE if conf.auto_leave else 0, *map(len, groups))
    ids = [node for group in groups for node in group]
    return head + struct.pack(f">{len(ids)}Q", *ids) + context


def decode(data: bytes) -> tuple[ConfState, bytes]:
    """The configuration and the context in a CONFIG entry's data. Raises MalformedConfig."""
    try:
        flags, *counts = _HEAD.unpack_from(data)
        ids = struct.unpack_from(f">{sum(counts)}Q", data, _HEAD.size)
    except struct.error as error:
        raise MalformedConfig(str(error)) from None
    groups: list[tuple[NodeID, ...]] = []
    offset = 0
    for count in counts:
        group = ids[offset : offset + count]
        if list(group) != sorted(set(group)) or (group and group[0] <= 0):
            raise MalformedConfig(f"node ids must be positive and ascending: {group}")
        groups.append(group)
        offset += count
    conf = ConfState(groups[0], groups[1], groups[2], groups[3], bool(flags & _AUTO_LEAVE))
    return conf, data[_HEAD.size + 8 * len(ids) :]


def _row(nodes: set[NodeID]) -> tuple[NodeID, ...]:
    """Returns node IDs in the form that ConfState stores: a sorted tuple."""
    return tuple(sorted(nodes))


def _won(voters: Collection[NodeID], votes: Mapping[NodeID, bool]) -> bool | None:
    """True if a majority granted its vote, False if a majority is no longer possible, None if the vote is open."""
    granted = sum(1 for node in voters if votes.get(node) is True)
    refused = sum(1 for node in voters if votes.get(node) is False)
    needed = len(voters) // 2 + 1
    if not voters or granted >= needed:
        return True
    return False if len(voters) - refused < needed else None


def vote_result(conf: ConfState, votes: Mapping[NodeID, bool]) -> bool | None:
    """The result over both sets of voters: True if both are won, False if either is lost, None if the vote is open."""
    results = (_won(conf.voters, votes), _won(conf.voters_outgoing, votes))
    if False in results:
        return False
    return None if None in results else True


def has_quorum(conf: ConfState, nodes: Collection[NodeID]) -> bool:
    """Whether these nodes include a majority of each set of voters."""
    return vote_result(conf, dict.fromkeys(nodes, True)) is True


def voters_of(conf: ConfState) -> tuple[NodeID, ...]:
    """All nodes with a vote in either set, ascending."""
    return tuple(sorted({*conf.voters, *conf.voters_outgoing}))


def members_of(conf: ConfState) -> tuple[NodeID, ...]:
    """Returns all voters and learners in ascending order: the leader and the nodes that it replicates to."""
    return tuple(sorted({*conf.voters, *conf.voters_outgoing, *conf.learners, *conf.learners_next}))
