"""Compares the members' states periodically, at the cost of one small log entry. Pure.

    leader ─ COMPARE(index) ─► all members, which store their state as of exactly that entry
    member ─ STATE(index, sums) ─► leader: the checksums of its tables (state/encoding/checksums.py)
    leader ─ DIFFERENT(index, quorum) ─► one member that differs; it replaces its database with a copy from that quorum
    leader ─ REPLACING(index, member) ─► the others, so that a new leader does not replace a second member meanwhile

A witness is a member whose checksums count toward the quorum. Members that copied their data from each other would
agree even if the data is wrong. Therefore only voters are witnesses, because learners may all have been copied from one
leader with wrong data. For the same reason, a voter whose database is a copy is not a witness until a comparison has
confirmed the copy. Such a voter sends COPY_STATE instead of STATE until it receives CONFIRMED. If too few witnesses are
left for a quorum, the copies are confirmed once all voters agree and no learner contradicts them.

A member's database is replaced only if the other witnesses agree and form a quorum, so the cluster stays available
during the replacement. If there is no such quorum, and voters disagree or a learner contradicts all of them, the leader
raises the CORRUPT alarm and changes nothing.

No comparison runs while nothing is written. Members that do not respond, or do not support comparisons, are left out.
"""

import struct
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple

from kvstore import log
from kvstore.member.commands import NOTHING, Kind, own_command
from kvstore.member.peers.messages import NoticeHandler, PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdserverpb_pb2 import AlarmRequest, AlarmType
from kvstore.shared.quorum import can_spare
from raft import membership

EVERY_S: Final = 30.0
WAIT_S: Final = 10.0
"""The leader waits this long for the members' checksums."""
REPLACEMENT_S: Final = 600.0
"""While a member replaces its database, no other replacement starts until that member responds again or this many
seconds have passed."""
UNKNOWN_MEMBER: Final = 0
"""The member ID in a CORRUPT alarm if it is not known which member is wrong, as in etcd."""
_UINT64: Final = struct.Struct(">Q")


class Verdict(NamedTuple):
    """The result of a comparison. `quorum` holds the voters that agree, and is empty if they do not form a quorum.
    `outliers` are the members that differ from that quorum. `needs_operator` is True if the states differ and nothing
    shows which is right."""

    quorum: list[int]
    outliers: list[int]
    needs_operator: bool


def judge(states: Mapping[int, object], voters: Collection[int], copies: Collection[int] = ()) -> Verdict:
    """Evaluates the states that some of the members have reported. `copies` are the members whose state is an
    unconfirmed copy."""
    voters_by_state: dict[object, list[int]] = {}
    for member_id in sorted(states.keys() & set(voters)):
        voters_by_state.setdefault(states[member_id], []).append(member_id)
    all_voters_agree = [len(group) for group in voters_by_state.values()] == [len(voters)]
    for quorum_state, quorum in voters_by_state.items():
        outliers = sorted(node for node, state in states.items() if state != quorum_state)
        witness_count = sum(node not in copies for node in quorum)
        if 2 * witness_count > len(voters) or (all_voters_agree and not outliers):
            return Verdict(quorum, outliers, needs_operator=False)
    return Verdict([], [], needs_operator=all_voters_agree or len(voters_by_state) > 1)


def raise_corrupt_alarm(driver: Driver, member_id: int) -> None:
    """Proposes the CORRUPT alarm for a member, unless the alarm is already active. If the proposal fails, the next
    check retries."""
    if not any(
        alarm.alarm == AlarmType.CORRUPT and alarm.memberID == member_id for alarm in driver.machine.alarms
    ):
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=AlarmType.CORRUPT)
        driver.enqueue(*own_command(Kind.ALARM, request.SerializeToString()), _ignore)


class StateComparison:
    """Takes part in comparisons, and conducts them while this member is the leader."""

    def __init__(
        self,
        driver: Driver,
        machine: StateMachine,
        peers: PeerTransport,
        *,
        now: Callable[[], float],
        on_different: Callable[[list[int]], None],
        on_confirmed: Callable[[int], object],
    ) -> None:
        """`on_different` is called with the IDs of the agreeing voters if this member must replace its database.
        `on_confirmed` is called with the index at which this member's copied database matched a quorum."""
        self._driver = driver
        self._machine = machine
        self._peers = peers
        self._now = now
        self._on_different = on_different
        self._on_confirmed = on_confirmed
        self.every_s = EVERY_S
        self._index = 0  # the index of the last comparison that this member began
        self._reported_index = 0  # the index of the last checksums that this process sent
        self._due = now() + self.every_s  # when the next comparison begins, or the current one ends
        self._states: dict[int, bytes] | None = None  # by member, while they are collected
        self._copies = set[int]()  # the members among them whose state is an unconfirmed copy
        self._replacement = 0, 0.0  # the member being replaced, and the deadline for its response
        machine.flushes.on_compared.append(self._checksums_stored)

    def tick(self) -> None:
        now = self._now()
        if now < self._due:
            return
        if self._states is not None:
            self._conclude(self._states)
            return
        self._due = now + self.every_s
        peers = membership.peers(self._driver.node.conf, self._driver.member_id)
        if peers and self._driver.is_leader and self._machine.applied_index != self._index:
            self._due = now + WAIT_S
            self._begin(peers)

    def _begin(self, peers: Iterable[int]) -> None:
        """Starts a comparison. Each peer receives the COMPARE message before the log entry that it refers to, because
        both use the same connection."""
        self._index, self._states = self._driver.node.log.last_index + 1, {}
        self._copies = set()
        self._machine.flushes.compare_at(self._index)
        for peer in peers:
            self._peers.notify(peer, PeerMessage.COMPARE, _UINT64.pack(self._index))
        self._driver.enqueue(*NOTHING, _ignore)

    def handlers(self) -> dict[int, NoticeHandler]:
        kinds = (
            PeerMessage.COMPARE,
            PeerMessage.STATE,
            PeerMessage.DIFFERENT,
            PeerMessage.REPLACING,
            PeerMessage.COPY_STATE,
            PeerMessage.CONFIRMED,
        )
        return {kind: partial(self.noticed, kind) for kind in kinds}

    def noticed(self, kind: int, from_id: int, payload: bytes) -> None:
        """Handles a notice from the module's diagram. Its payload is an index, followed by checksums or member IDs."""
        if len(payload) < _UINT64.size:
            return
        (index,), rest = _UINT64.unpack_from(payload), payload[_UINT64.size :]
        if kind == PeerMessage.COMPARE:
            self._machine.flushes.compare_at(index)
        elif kind in (PeerMessage.STATE, PeerMessage.COPY_STATE):
            self._collect(from_id, index, rest, is_copy=kind == PeerMessage.COPY_STATE)
        elif kind == PeerMessage.CONFIRMED:
            if index == self._reported_index:
                self._on_confirmed(index)
        elif len(rest) % _UINT64.size == 0:
            members = [member_id for (member_id,) in _UINT64.iter_unpack(rest)]
            if kind == PeerMessage.REPLACING and members:
                self._replacement = members[0], self._now() + REPLACEMENT_S
            # A late message must not cause a second replacement of a database that was already replaced.
            elif (
                kind == PeerMessage.DIFFERENT
                and from_id == self._driver.leader_id
                and index == self._reported_index
            ):
                self._on_different(members)

    def _checksums_stored(self, index: int, sums: bytes) -> None:
        self._reported_index, is_copy = index, self._machine.database.is_unconfirmed_copy
        if self._driver.is_leader:
            self._collect(self._driver.member_id, index, sums, is_copy=is_copy)
        elif self._driver.leader_id:
            self._peers.notify(
                self._driver.leader_id,
                PeerMessage.COPY_STATE if is_copy else PeerMessage.STATE,
                _UINT64.pack(index) + sums,
            )

    def _collect(self, member_id: int, index: int, sums: bytes, *, is_copy: bool) -> None:
        if self._states is not None and index == self._index:
            if is_copy:
                self._copies.add(member_id)
            self._states[member_id] = sums
            if self._states.keys() >= set(membership.members_of(self._driver.node.conf)):
                self._conclude(self._states)

    def _conclude(self, states: dict[int, bytes]) -> None:
        """Ends a comparison: confirms the copies that agree with the quorum, and handles any difference."""
        self._states, self._due = None, self._now() + self.every_s
        conf = self._driver.node.conf
        members = membership.members_of(conf)
        states = {member_id: sums for member_id, sums in states.items() if member_id in members}
        if not self._driver.is_leader or conf.voters_outgoing:
            return
        index, verdict = self._index, judge(states, conf.voters, self._copies)
        for member_id in sorted(self._copies - set(verdict.outliers)) if verdict.quorum else ():
            if member_id == self._driver.member_id:
                self.noticed(PeerMessage.CONFIRMED, member_id, _UINT64.pack(index))
            else:
                self._peers.notify(member_id, PeerMessage.CONFIRMED, _UINT64.pack(index))
        if len(set(states.values())) < 2:
            return
        self._index = 0  # Compare again, even if nothing is written.
        checksums = {f"{node:x}": sums.hex() for node, sums in states.items()}
        if verdict.needs_operator:
            log.error(
                "the members' data differ, and no quorum of independent voters agrees",
                index=index,
                members=checksums,
            )
            raise_corrupt_alarm(self._driver, UNKNOWN_MEMBER)
        for member_id in verdict.outliers:
            log.error(
                "a member's data differ from the others'",
                member=f"{member_id:x}",
                index=index,
                members=checksums,
            )
        replacing_id, until = self._replacement
        is_replacement_running = (
            replacing_id in members and replacing_id not in states and self._now() < until
        )
        if verdict.outliers and not is_replacement_running:
            self._replace_one(verdict, index)

    def _replace_one(self, verdict: Verdict, index: int) -> None:
        own_id, conf = self._driver.member_id, self._driver.node.conf
        # The leader's database is replaced first, because its snapshots would spread its wrong state. Other voters come
        # next.
        outlier_id = min(verdict.outliers, key=lambda node: (node != own_id, node not in conf.voters))
        witnesses = self._driver.caught_up(index) & set(verdict.quorum)
        if not can_spare([outlier_id], voters=conf.voters, caught_up=witnesses, is_removal=False):
            return  # One of the witnesses has gone down since it responded.
        self._replacement = outlier_id, self._now() + REPLACEMENT_S
        for peer in membership.peers(conf, own_id):
            kind, members = (
                (PeerMessage.DIFFERENT, verdict.quorum)
                if peer == outlier_id
                else (PeerMessage.REPLACING, [outlier_id])
            )
            self._peers.notify(peer, kind, b"".join(map(_UINT64.pack, (index, *members))))
        if outlier_id == own_id:
            self._on_different(verdict.quorum)


def _ignore(_: Outcome) -> None:
    """Ignores the outcome. If the entry is lost, the states are compared at the next entry."""
