"""kvstore.v1.Readiness/Hints: notifies routers of announcements and deregistrations before they are committed.

    announcer ──► this member ─┬─► hint ──► routers: route to it
                               └─► log, quorum, applied ──► watch ──► routers: confirmed

A *hint* is such an early notification.
Hints are not stored, nothing waits for them, and a slow or disconnected router misses them. An instance receives
traffic even before a quorum has logged its announcement. If the announcement is never committed, routers drop the hint.
"""

from collections.abc import Callable
from typing import Final

from kvstore import log
from kvstore.member.api.hint_delivery import HintDelivery
from kvstore.member.api.server_stream import ServerStream
from kvstore.member.api.services.routers import Routers
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.proposals import Done
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.watch.watcher import Watcher
from kvstore.pb.readiness_pb2 import Hint, HintsRequest
from kvstore.rpc import StreamCall
from kvstore.shared.scheduler import CallSoon

DELAY_S: Final = 0.002
"""The time, in seconds, by which DelayedProposals delays a proposal."""
NOTIFIED_MAX: Final = 200
"""The maximum number of routers of one key range that are notified, in order of connection. Notifying more routers
would take longer than committing the log entry, from which the other routers learn of the change."""


class Hints:
    """Tracks the routers that subscribe to hints, and sends each hint to those whose key range matches."""

    def __init__(self, machine: StateMachine, call_soon: CallSoon) -> None:
        self.routers = Routers()
        self._machine = machine
        self._delivery = HintDelivery(call_soon, NOTIFIED_MAX)

    def open(self, call: StreamCall) -> HintStream:
        return HintStream(call, self._delivery, self.routers)

    def announcing(self, key: bytes, value: bytes, lease_id: int) -> bool:
        """Hints that an instance is being announced. Returns False if no router was notified, for example because
        another instance holds the key and the announcement may be rejected."""
        if not self._delivery.has_subscribers:
            return False
        existing = self._machine.keyspace.current(key)
        is_free = existing is None or existing.lease in (0, lease_id)
        return is_free and self._notify(Hint.ANNOUNCING, key, value)

    def withdrawing(self, key: bytes, lease_id: int, session: int) -> bool:
        """Hints that an instance is being deregistered. Returns False if no router was notified, for example because
        another stream has taken over the instance and nothing will be deregistered."""
        lease = self._machine.lessor.get(lease_id)
        return lease is not None and lease.session == session and self._notify(Hint.WITHDRAWING, key)

    def expiring(self, lease_id: int) -> Callable[[], None] | None:
        """Hints that an instance whose grace period has ended will be withdrawn. Returns a function to call once the
        expiry has been applied, which retracts the hint if the instance reconnected in time. Returns None if no router
        was notified."""
        keys = self._machine.lessor.keys(lease_id) if self._delivery.has_subscribers else []
        notified = [key for key in keys if self._notify(Hint.WITHDRAWING, key)]
        if not notified:
            return None

        def retract_if_reconnected() -> None:
            for key in notified:
                current = self._machine.keyspace.current(key)
                if current is not None and current.version:
                    self.refused(key)

        return retract_if_reconnected

    def refused(self, key: bytes) -> None:
        """Retracts the previous hint about `key`, because the change did not take effect."""
        self._notify(Hint.REFUSED, key)

    def _notify(self, kind: Hint.Kind, key: bytes, value: bytes = b"") -> bool:
        if not self._delivery.has_subscribers:
            return False
        hint = Hint(kind=kind, key=key, value=value, revision=self._machine.revision).SerializeToString()
        return self._delivery.publish(key, hint)


class HintStream(ServerStream[HintsRequest]):
    """Sends the hints about the range of the last request."""

    kind = HintsRequest

    def __init__(self, call: StreamCall, delivery: HintDelivery, routers: Routers) -> None:
        super().__init__(call)
        self._routers = routers
        self._delivery = delivery
        self._subscriber: Watcher | None = None

    def begin(self, request: HintsRequest) -> None:
        keys, subscriber = (request.key, request.range_end), self._subscriber
        if subscriber is None or (subscriber.key, subscriber.range_end) != keys:
            self._unsubscribe()
            self._subscriber = self._delivery.subscribe(self._call, *keys)
        self._routers.record(self._call, request)

    def cancelled(self) -> None:
        super().cancelled()
        self._routers.forget(self._call)
        self._unsubscribe()

    def _unsubscribe(self) -> None:
        if self._subscriber is not None:
            self._delivery.unsubscribe(self._subscriber)
            self._subscriber = None


class DelayedProposals:
    """Submits this member's proposals for announcers in order. If routers have received a hint about a proposal, the
    proposal is delayed by DELAY_S, so that the routers get the CPU first.

    Writing a log entry wakes two threads in every member, which compete for the CPU with a router and its proxy on the
    same host. On two cores, the time from a service's readiness notification (READY=1) to its first response through
    the proxy is 4.0 ms without the delay and 2.8 ms with it. The delay makes no difference if members have dedicated
    hosts, because notified routers do not wait for the log (docs/development/decisions/0007-hints.md)."""

    def __init__(self, driver: Driver, call_later: Callable[[float, Callable[[], None]], object]) -> None:
        self._driver = driver
        self._call_later = call_later
        self._waiting: list[tuple[int, bytes, Done, bytes]] = []

    def enqueue(self, kind: int, payload: bytes, done: Done, author: bytes, *, notified: bool) -> None:
        """Enqueues a proposal like Driver.enqueue(). `notified` is true if routers have received a hint about it."""
        if not notified and not self._waiting:
            self._driver.enqueue(kind, payload, done, author)
            return
        if not self._waiting:
            self._call_later(DELAY_S, self._enqueue_waiting)
        self._waiting.append((kind, payload, done, author))

    def _enqueue_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for proposal in waiting:
            log.contained(self._driver.enqueue, *proposal)
