"""kvstore.v1.Readiness/Hints: notifies routers of announcements and withdrawals before these are in the log.

    announcer ──► this member ─┬─► hint ──► routers: route to it
                               └─► log, majority, applied ──► watch ──► routers: confirmed

Hints are not stored. Nothing waits for them, and a router that is slow or not connected misses them. An instance is
ready even before a majority has logged its announcement; if that never happens, routers drop the hint.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final

from kvstore import log
from kvstore.member.api.server_stream import ServerStream
from kvstore.member.replication.driver import Driver
from kvstore.member.replication.proposals import Done
from kvstore.member.state.encoding.key_ranges import KeyRange, key_range
from kvstore.member.state.machine import StateMachine
from kvstore.pb.readiness_pb2 import Hint, HintsRequest
from kvstore.rpc import StreamCall

UNREAD_MAX_BYTES: Final = 64 * 1024
DELAY_S: Final = 0.002
NOTIFIED_MAX: Final = 200
"""Routers, those that came first. To tell more would take longer than the log does, from which the others learn it."""


class Hints:
    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._listeners: dict[HintStream, KeyRange] = {}

    def open(self, call: StreamCall) -> HintStream:
        return HintStream(call, self._listeners)

    def announcing(self, key: bytes, value: bytes, lease_id: int) -> bool:
        """Hints that an instance is announced. False if no router was notified, for example because another instance
        holds the key, so that the announcement may be refused."""
        if not self._listeners:
            return False
        before = self._machine.keyspace.current(key)
        is_free = before is None or before.lease in (0, lease_id)
        return is_free and self._notify(Hint.ANNOUNCING, key, value)

    def withdrawing(self, key: bytes, lease_id: int, session: int) -> bool:
        """Hints that an instance is withdrawn. False if no router was notified, for example because another stream
        holds the instance by now, so that nothing will be withdrawn."""
        lease = self._machine.lessor.get(lease_id)
        return lease is not None and lease.session == session and self._notify(Hint.WITHDRAWING, key)

    def ending(self, lease_id: int) -> Callable[[], None] | None:
        """Hints that an instance whose grace period has ended will be withdrawn. Call the returned function once the
        expiry has been applied: it takes the hint back for an instance that returned in time. Returns None if no
        router was notified."""
        keys = self._machine.lessor.keys(lease_id) if self._listeners else []
        notified = [key for key in keys if self._notify(Hint.WITHDRAWING, key)]
        if not notified:
            return None

        def decided() -> None:
            for key in notified:
                now = self._machine.keyspace.current(key)
                if now is not None and now.version:
                    self.refused(key)

        return decided

    def refused(self, key: bytes) -> None:
        self._notify(Hint.REFUSED, key)

    def _notify(self, kind: Hint.Kind, key: bytes, value: bytes = b"") -> bool:
        if not self._listeners:
            return False
        hint = Hint(kind=kind, key=key, value=value, revision=self._machine.revision).SerializeToString()
        interested = (
            stream
            for stream, (start, end) in self._listeners.items()
            if start <= key and (end is None or key < end)
        )
        concerned = list(islice(interested, NOTIFIED_MAX))
        for stream in concerned:
            stream.send(hint)
        return bool(concerned)


class HintStream(ServerStream[HintsRequest]):
    """Sends hints from its first request on. Those that do not fit are dropped."""

    kind = HintsRequest

    def __init__(self, call: StreamCall, listeners: dict[HintStream, KeyRange]) -> None:
        super().__init__(call)
        self._listeners = listeners

    def send(self, hint: bytes) -> None:
        if self._call.buffered_bytes < UNREAD_MAX_BYTES:
            self._call.send(hint)

    def begin(self, request: HintsRequest) -> None:
        self._listeners[self] = key_range(request.key, request.range_end)

    def cancelled(self) -> None:
        super().cancelled()
        self._listeners.pop(self, None)


class DelayedProposals:
    """All proposals that one member makes for announcers, in order. Those of which routers have been notified follow
    2 ms later, so that the routers run first.

    Writing a log entry wakes two threads of every member, for which a router and its proxy on the same machine would
    have to wait: on two cores READY=1 → first answer takes 4.0 ms without the delay, and 2.8 ms with it. Where members
    have machines of their own it changes nothing, since notified routers do not wait for the log
    (docs/explanation/decisions/0007-hints.md)."""

    def __init__(self, driver: Driver, call_later: Callable[[float, Callable[[], None]], object]) -> None:
        self._driver = driver
        self._call_later = call_later
        self._waiting: list[tuple[int, bytes, Done, bytes]] = []

    def enqueue(self, kind: int, payload: bytes, done: Done, author: bytes, *, notified: bool) -> None:
        """author: see Driver.enqueue(). notified: whether routers have received a hint of it."""
        if not notified and not self._waiting:
            self._driver.enqueue(kind, payload, done, author)
            return
        if not self._waiting:
            self._call_later(DELAY_S, self._enqueue_waiting)
        self._waiting.append((kind, payload, done, author))

    def _enqueue_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            log.contained(self._driver.enqueue, *each)
