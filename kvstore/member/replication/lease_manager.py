"""Runs the deadlines of leases on the leader, and renews leases. Other members forward renewals to it. Pure.

    deadline passed ─► lease_expiry.py ─► LEASE_EXPIRE in the log ─► applied: lease and keys are gone, on every member
    renewal ─► read index: this member still leads ─► new deadline, in the leader's memory only

The state machine (kvstore/member/state/lessor.py) holds the leases, and on the leader their deadlines. From time to
time the remaining TTLs are replicated for the next leader (kvstore/member/state/lessor.py).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Final

from kvstore import errors, log
from kvstore.member.commands import REQUIRED_VERSIONS, Kind
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.transport import PeerTransport
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.lease_expiry import LeaseExpiry
from kvstore.member.replication.proposals import Done
from kvstore.member.replication.reads import ReadDone
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.lessor import (
    CHECKPOINTS_BESIDE_RENEWALS,
    CHECKPOINTS_MAX,
    CHECKPOINTS_PAUSE_S,
    EXPIRED,
    NO_LEASE,
    Lease,
)
from kvstore.member.state.machine import StateMachine
from kvstore.pb.internal_pb2 import LeaseCheckpoint
from kvstore.shared.scheduler import Job
from raft import Role

_ID: Final = struct.Struct(">q")
_ANSWER: Final = struct.Struct(">bq")
"""(1, milliseconds), (0, 0) for no such lease, or (-1, 0) if this member cannot answer: ask again."""
RETRY_S: Final = 0.05
SOON_S: Final = 0.1
"""A deadline that is nearer than this gets its own timer instead of waiting for the next tick."""

GATHER_S: Final = 0.003
GATHER_ABOVE: Final = 8
"""While a client renews more leases than this at once, the renewals of GATHER_S share a read index: one costs all
members together as much as renewing a hundred leases."""
WAITING: Final = -1
"""In Renewals.ttls_ms: there is no answer yet."""

Answered = Callable[[int | None, errors.StoreError | None], None]
"""Called with (milliseconds, None), (None, None) if there is no such lease, or (None, error)."""


class Renewals:
    """Leases that one client renews together, and the answers so far."""

    __slots__ = ("lease_ids", "progressed", "ttls_ms")

    def __init__(self, lease_ids: Sequence[int], progressed: Progressed) -> None:
        """progressed(renewals, None) is called each time some answers have come, progressed(renewals, error) if others
        will not come."""
        self.lease_ids = lease_ids
        self.ttls_ms = [WAITING] * len(lease_ids)
        """For each lease WAITING, then its whole TTL, or NO_LEASE."""
        self.progressed = progressed


Progressed = Callable[[Renewals, errors.StoreError | None], None]


class LeaseManager:
    def __init__(
        self,
        driver: Driver,
        machine: StateMachine,
        requests: PeerTransport,
        *,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
        timeout_s: float,
    ) -> None:
        self._driver = driver
        self._machine = machine
        self._requests = requests
        self._now = now
        self._call_later = call_later
        self._timeout_s = timeout_s
        driver.on_role.append(self._role_changed)
        machine.on_leases = self._start_deadlines
        self.expiry = LeaseExpiry(driver, machine, now=now)
        self.renewed = 0
        self._leading = False
        self._leader_id = 0
        self._forwarded: dict[Callable[[], None], None] = {}
        """Requests that the leader has not answered yet: what repeats each, in order."""
        self._term = 0
        """The term for which the lessor's deadlines are valid."""
        self._promoted_term = 0
        self._timer_at: float | None = None
        """When the earliest timer calls tick()."""
        self._unconfirmed: list[ReadDone] = []
        """Renewals that wait for the next read index."""
        self._gather_until = 0.0
        self._to_clear: list[tuple[Sequence[Lease], Done]] = []
        """Renewed leases that have a checkpoint, at most CHECKPOINTS_MAX in one item."""
        self._clearing = 0  # log entries that clear checkpoints and are not applied yet
        self._pauses_checkpoints = False

    def _role_changed(self, role: Role, leader_id: int) -> None:
        if self._leading and role != Role.LEADER:
            self._machine.lessor.demote()
        self._leading = role == Role.LEADER
        if leader_id != self._leader_id:
            # The former one may never answer, and the new one has begun to count the time of all leases.
            self._leader_id = leader_id
            waiting, self._forwarded = self._forwarded, {}
            for retry in waiting:
                self._call_later(0.0, retry)
        self._start_deadlines()

    @property
    def _has_valid_deadlines(self) -> bool:
        """Whether the lessor's deadlines are valid: this member leads, in the term in which the lessor was promoted."""
        return self._leading and self._driver.is_leader and self._driver.term == self._term

    def _begin_term(self) -> None:
        """Starts the deadlines of all leases when this member begins to lead: with the TTL that the last checkpoint
        says remained, or the whole TTL. It waits until the whole log is applied, because the last entries may clear the
        checkpoint of a renewed lease."""
        term = self._driver.term
        if self._machine.applied_term != term:
            return
        if self._promoted_term != term:
            self._promoted_term = term
            self._machine.scheduler.start(self._promote(term))

    def _promote(self, term: int) -> Job[None]:
        while self._leading and self._driver.is_leader and self._driver.term == term:
            if self._machine.lessor.promote(self._now()):
                self._term = term
                self._start_deadlines()
                return
            yield

    def _start_deadlines(self) -> None:
        """Begins the term if that can be, and starts the time of new leases: from now, and not from the next tick."""
        if self._leading and self._term != self._driver.term and self._driver.is_leader:
            self._begin_term()
        lessor = self._machine.lessor
        if lessor.unscheduled and self._has_valid_deadlines:
            lessor.schedule(self._now())
            self._set_timer()

    def _set_timer(self) -> None:
        """Calls tick() at the next deadline, if that is before the next regular tick."""
        due, now = self._machine.lessor.next_deadline(), self._now()
        if due is None or due > now + SOON_S or (self._timer_at is not None and self._timer_at <= due):
            return
        self._timer_at = due

        def due_now() -> None:
            self._timer_at = None
            self.tick()

        self._call_later(max(0.0, due - now), due_now)

    def tick(self) -> None:
        """Expires every lease whose deadline has passed."""
        if not self._has_valid_deadlines:
            return
        self.expiry.expire(self._machine.lessor.tick(self._now()), self._term)
        self._checkpoint()
        self._set_timer()

    def _checkpoint(self) -> None:
        """Replicates the remaining TTLs that are due for a checkpoint. Skipped while a member is too old to know the
        command: without a checkpoint, a lease gets its whole TTL under the next leader."""
        if self._pauses_checkpoints or self._machine.cluster.members_older_than(
            REQUIRED_VERSIONS[Kind.LEASE_CHECKPOINT]
        ):
            return
        count_max = CHECKPOINTS_BESIDE_RENEWALS if self._clearing else CHECKPOINTS_MAX
        due = self._machine.lessor.due_checkpoints(self._now(), count_max)
        if due:
            self._propose_checkpoints(due, lambda outcome: None)
        if len(due) == count_max:
            self._pauses_checkpoints = True
            self._call_later(CHECKPOINTS_PAUSE_S, self._checkpoint_more)

    def _checkpoint_more(self) -> None:
        self._pauses_checkpoints = False
        if self._has_valid_deadlines:
            self._checkpoint()

    def _propose_checkpoints(self, checkpoints: Sequence[tuple[Lease, int]], done: Done) -> None:
        """checkpoints: each lease with its remaining milliseconds; 0 clears its checkpoint."""
        checkpoint = LeaseCheckpoint(
            term=self._term,
            IDs=[lease.id for lease, _ in checkpoints],
            remaining_ms=[left_ms for _, left_ms in checkpoints],
            grant_indexes=[lease.grant_index for lease, _ in checkpoints],
        )
        self._driver.enqueue(Kind.LEASE_CHECKPOINT, checkpoint.SerializeToString(), done)

    def grace_since(self, lease_id: int, session: int, since: float) -> None:
        """Counts an instance's grace period from `since`, when its stream broke, and not from when the log entry about
        it was applied. If another member leads, it counts from the entry: the two have no common clock."""
        if self._has_valid_deadlines:
            self._machine.lessor.grace_since(lease_id, session, since, self._now())
            self._set_timer()

    def renew(self, lease_id: int, done: Answered) -> None:
        """Renews a lease. Answers with its whole TTL."""

        def progressed(renewals: Renewals, problem: errors.StoreError | None) -> None:
            done(None if problem is not None else renewals.ttls_ms[0] or None, problem)

        self.renew_all(Renewals([lease_id], progressed))

    def renew_all(self, renewals: Renewals) -> None:
        self._renew(renewals, range(len(renewals.lease_ids)), self._now() + self._timeout_s)

    def serve(self, kind: int, payload: bytes, reply: Callable[[bytes], None]) -> None:
        """Answers another member's request."""
        if len(payload) != _ID.size or not self._driver.is_leader:
            reply(_ANSWER.pack(-1, 0))
            return

        def done(milliseconds: int | None, problem: errors.StoreError | None) -> None:
            if problem is not None:
                reply(_ANSWER.pack(-1, 0))
            else:
                reply(_ANSWER.pack(0 if milliseconds is None else 1, milliseconds or 0))

        (lease_id,) = _ID.unpack(payload)
        if kind == PeerMessage.RENEW:
            self.renew(lease_id, done)
        else:
            self.remaining(lease_id, done)

    def _timeout(self, deadline: float) -> errors.StoreError | None:
        """The error for a request that got no answer until its deadline."""
        if self._now() < deadline:
            return None
        return errors.RequestTimeout() if self._driver.leader_id else errors.NoLeader()

    def _forward(self, kind: int, lease_id: int, done: Answered, retry: Callable[[], None]) -> None:
        """Asks the leader. Calls retry() if it cannot answer, or if there is none: the leader may be changing."""

        def answered(answer: bytes | None, problem: Exception | None) -> None:
            if retry not in self._forwarded:
                return  # it has been repeated
            del self._forwarded[retry]
            code = -1
            if problem is None and answer is not None and len(answer) == _ANSWER.size:
                code, milliseconds = _ANSWER.unpack(answer)
            if code < 0:
                self._call_later(RETRY_S, retry)
            else:
                done(milliseconds if code else None, None)

        leader = self._driver.leader_id
        if leader:
            self._forwarded[retry] = None
            self._requests.request(leader, kind, _ID.pack(lease_id), self._timeout_s / 2, answered)
        else:
            self._call_later(RETRY_S, retry)

    def remaining(self, lease_id: int, done: Answered, deadline: float | None = None) -> None:
        """Answers with the remaining time of a lease if this member leads, or else asks the leader. Repeats this until
        the deadline."""
        latest = self._now() + self._timeout_s if deadline is None else deadline

        def retry() -> None:
            self.remaining(lease_id, done, latest)

        def confirmed(problem: errors.StoreError | None) -> None:
            if problem is not None:
                done(None, problem)
            elif not self._has_valid_deadlines:
                self._call_later(RETRY_S, retry)
            else:
                done(self._machine.lessor.remaining_ms(lease_id, self._now()), None)

        late = self._timeout(latest)
        if late is not None:
            done(None, late)
        elif self._driver.is_leader:
            self._driver.read(confirmed)
        else:
            self._forward(PeerMessage.REMAINING, lease_id, done, retry)

    # Renewals

    def _renew(self, renewals: Renewals, places: Sequence[int], deadline: float) -> None:
        """Renews the leases at these places, after a read index has confirmed that this member leads, or else has the
        leader renew them. Repeats this until the deadline."""
        late = self._timeout(deadline)
        if late is not None:
            renewals.progressed(renewals, late)
        elif self._driver.is_leader:

            def confirmed(problem: errors.StoreError | None) -> None:
                if problem is not None:
                    renewals.progressed(renewals, problem)
                elif self._has_valid_deadlines:
                    self._renew_confirmed(renewals, places, deadline)
                else:
                    self._renew_later(renewals, places, deadline)

            self._confirm(confirmed, len(places))
        else:
            for place in places:
                self._forward_renewal(renewals, place, deadline)

    def _confirm(self, confirmed: ReadDone, count: int) -> None:
        """Calls confirmed(None) when a read index shows that this member has led since this call. count: leases."""
        self._unconfirmed.append(confirmed)
        if len(self._unconfirmed) > 1:
            return
        now = self._now()
        if now < self._gather_until:
            self._call_later(self._gather_until - now, self._confirm_gathered)
        else:
            self._confirm_gathered()
        if count > GATHER_ABOVE:
            self._gather_until = max(self._gather_until, now) + GATHER_S

    def _confirm_gathered(self) -> None:
        waiting, self._unconfirmed = self._unconfirmed, []
        for confirmed in waiting:
            log.contained(self._driver.read, confirmed)

    def _renew_later(self, renewals: Renewals, places: Sequence[int], deadline: float) -> None:
        self._call_later(RETRY_S, lambda: self._renew(renewals, places, deadline))

    def _forward_renewal(self, renewals: Renewals, place: int, deadline: float) -> None:
        def done(ttl_ms: int | None, problem: errors.StoreError | None) -> None:
            renewals.ttls_ms[place] = ttl_ms or NO_LEASE
            renewals.progressed(renewals, None)

        self._forward(
            PeerMessage.RENEW,
            renewals.lease_ids[place],
            done,
            lambda: self._renew(renewals, (place,), deadline),
        )

    def _renew_confirmed(self, renewals: Renewals, places: Sequence[int], deadline: float) -> None:
        """Renews leases while this member is known to lead. The renewal of an expired lease waits until the lease is
        removed, and is then told that there is none."""
        lease_ids, ttls_ms = renewals.lease_ids, renewals.ttls_ms
        found = self._machine.lessor.renew([lease_ids[place] for place in places], self._now())
        expired: list[int] = []
        with_checkpoint: list[int] = []
        for place, ttl_ms in zip(places, found, strict=True):
            if ttl_ms >= 0:
                ttls_ms[place] = ttl_ms
            elif ttl_ms == EXPIRED:
                expired.append(place)
            else:
                with_checkpoint.append(place)
        self.renewed += len(found) - len(expired) - len(with_checkpoint) - found.count(NO_LEASE)
        if expired:
            self._renew_later(renewals, expired, deadline)
        for start in range(0, len(with_checkpoint), CHECKPOINTS_MAX):
            self._clear_checkpoints(renewals, with_checkpoint[start : start + CHECKPOINTS_MAX], deadline)
        if len(expired) + len(with_checkpoint) < len(found):
            renewals.progressed(renewals, None)

    def _clear_checkpoints(self, renewals: Renewals, places: Sequence[int], deadline: float) -> None:
        """Clears the leases' checkpoints in the log, and renews the leases when that is applied. No read index is
        needed: an entry of this term that is committed after the request shows as well that this member still led.

        This is done even if a member that is too old for checkpoints has joined since. That member stops at the entry,
        but no renewal is promised that the next leader would not know of."""
        lessor, term = self._machine.lessor, self._term
        leases: list[Lease] = []
        for place in places:
            lease = lessor.get(renewals.lease_ids[place])
            assert lease is not None, "renew() has just found it"
            lessor.clear_checkpoint(lease)
            leases.append(lease)

        def cleared(outcome: Outcome) -> None:
            applied = isinstance(outcome, tuple)
            is_valid = self._has_valid_deadlines and self._term == term
            if is_valid:
                for lease in leases:
                    lessor.checkpoint_cleared(lease, done=applied)
            if is_valid and applied:
                self._renew_confirmed(renewals, places, deadline)
            else:
                self._renew_later(renewals, places, deadline)

        if not self._to_clear and not self._clearing:
            self._call_later(0.0, self._propose_clearing)
        self._to_clear.append((leases, cleared))

    def _propose_clearing(self) -> None:
        """Clears the checkpoints of all leases that were renewed in this turn, or while other checkpoints were being
        cleared, with one entry for many of them."""
        waiting, self._to_clear = self._to_clear, []
        leases: list[Lease] = []
        dones: list[Done] = []
        for some, cleared in waiting:
            if len(leases) + len(some) > CHECKPOINTS_MAX:
                self._propose_cleared(leases, dones)
                leases, dones = [], []
            leases += some
            dones.append(cleared)
        if leases:
            self._propose_cleared(leases, dones)

    def _propose_cleared(self, leases: Sequence[Lease], dones: Sequence[Done]) -> None:
        def done(outcome: Outcome) -> None:
            self._clearing -= 1
            for each in dones:
                log.contained(each, outcome)
            if self._to_clear and not self._clearing:
                self._propose_clearing()

        self._clearing += 1
        self._propose_checkpoints([(lease, 0) for lease in leases], done)
