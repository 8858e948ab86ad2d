"""Answers calls that take long in slices: at most one in an iteration of the event loop, clients in turns.

    call ─► first slice ─► answered at once, which is usual
                └─► queue of its client ─► slice ─► … ─► reply

Everybody else waits for one slice at most. A client with a thousand long calls gets as much time as one with a single
one, and who has asked for nothing lately goes first.

Responses share one memory budget, from their first slice until they are sent. A call that exceeds the budget alone
fails with ResponseTooLarge. A large call that exceeds it together with others fails with TooManyRequests.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvstore import errors, log
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc import Keyspace
from kvstore.member.state.ranges import Pieces
from kvstore.rpc import StreamCall, UnaryCall
from kvstore.shared.memory_budget import MemoryBudget
from kvstore.shared.time_slice import TimeSlice, after_pause

SLICE_S: Final = 0.001
STARTED_MAX: Final = 8
"""So many calls are answered at the same time, because each keeps its partial result in memory. Others wait, and keep
nothing."""
SMALL_RESPONSE_BYTES: Final = 2 << 20
"""A response up to this size is never rejected because of others, so that a slow reader cannot block ordinary reads."""


def _nothing() -> None: ...


@dataclass(slots=True, eq=False)
class _Work:
    """pieces: None until it begins. It begins again when a snapshot has replaced the key space."""

    call: UnaryCall | StreamCall
    begin: Callable[[], Pieces[None]]
    refuse: Callable[[errors.StoreError], None]
    on_end: Callable[[], None]
    pieces: Pieces[None] | None = None
    keyspace: Keyspace | None = None
    response_bytes: int = 0


@dataclass(slots=True)
class _Client:
    """Its works that have had no slice yet, and those that need more than one. Of these only the first has begun."""

    new: deque[_Work] = field(default_factory=deque)
    long: deque[_Work] = field(default_factory=deque)


class FairQueue:
    def __init__(
        self,
        machine: StateMachine,
        call_later: Callable[[float, Callable[[], None]], object],
        client_of: Callable[[UnaryCall | StreamCall], Hashable],
        budget: MemoryBudget = MemoryBudget(1 << 40),  # noqa: B008  a frozen value
    ) -> None:
        self.unsent_bytes: Callable[[], int] = int
        """Returns the size of the finished responses that the transport still holds."""
        self._budget = budget
        self._response_bytes = 0  # of all unfinished calls
        self._machine = machine
        self._call_soon = partial(call_later, 0.0)
        self._client_of = client_of
        self._clients: OrderedDict[Hashable, _Client] = OrderedDict()
        """Those with works, the next one first."""
        self._started = 0
        self._time = TimeSlice(SLICE_S, machine.meter.clock, self._call_soon)
        self._is_scheduled = False

    def run(
        self,
        call: UnaryCall | StreamCall,
        begin: Callable[[], Pieces[None]],
        refuse: Callable[[errors.StoreError], None],
        on_end: Callable[[], None] = _nothing,
    ) -> None:
        """Answers a call. begin() returns a generator that yields after each slice, and replies at its end. It may be
        called again, before there was a reply. refuse: called with a StoreError that the generator raises. on_end:
        called once, when the call is answered, refused or cancelled."""
        work = _Work(call, begin, refuse, on_end)
        if self._time.left <= 0:
            self._queue(work, is_new=True)
        elif not self._advance(work):
            self._queue(work, is_new=False)

    def _queue(self, work: _Work, *, is_new: bool) -> None:
        key = self._client_of(work.call)
        client = self._clients.get(key)
        if client is None:
            client = self._clients[key] = _Client()
            self._clients.move_to_end(key, last=not is_new)
        if is_new:
            client.new.append(work)
        else:
            self._postpone(client, work)
        self._schedule()

    def _postpone(self, client: _Client, work: _Work) -> None:
        """Leaves the rest of a work to later iterations."""
        if work.pieces is not None and (client.long or self._started >= STARTED_MAX):
            self._discard(work)
        self._started += work.pieces is not None
        client.long.append(work)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        if self._time.left <= 0:
            self._schedule()
            return
        while self._time.left > 0 and self._clients:
            self._serve(next(filter(self._can_go_on, self._clients)))
        if self._clients and not self._is_scheduled:
            self._is_scheduled = True
            after_pause(self._run, self._machine.meter.clock, self._call_soon)

    def _serve(self, key: Hashable) -> None:
        client = self._clients[key]
        if client.new:
            work = client.new.popleft()
            if not self._advance(work):
                self._postpone(client, work)
        else:
            work = client.long[0]
            self._started += work.pieces is None
            if self._advance(work):
                self._started -= 1
                client.long.popleft()
        if client.new or client.long:
            self._clients.move_to_end(key)
        else:
            del self._clients[key]

    def _can_go_on(self, key: Hashable) -> bool:
        client = self._clients[key]
        return bool(client.new) or client.long[0].pieces is not None or self._started < STARTED_MAX

    def _advance(self, work: _Work) -> bool:
        """Goes on with a call while there is time. Returns whether it has ended."""
        self._time.start()
        while True:
            has_ended = self._step(work)
            spent_s = self._time.spend()
            work.call.usage.seconds += spent_s
            if has_ended or self._time.left <= 0:
                return has_ended

    def _step(self, work: _Work) -> bool:
        keyspace = self._machine.keyspace
        if work.call.cancelled:
            self._discard(work)
            work.on_end()
            return True
        if work.pieces is None or work.keyspace is not keyspace:
            self._discard(work)
            work.pieces, work.keyspace = work.begin(), keyspace
        before = self._machine.meter.response_bytes
        # Only a suspended generator is put back, because close() fails on a compiled one that has finished.
        pieces, work.pieces = work.pieces, None
        try:
            next(pieces)
            work.pieces = pieces
            self._charge(work, self._machine.meter.response_bytes - before)
        except StopIteration:
            pass
        except errors.StoreError as problem:
            work.refuse(problem)
        except Exception as problem:  # others wait behind it
            log.unexpected(problem)
            work.refuse(errors.Internal())
        else:
            return False
        self._discard(work)
        work.on_end()
        return True

    def _charge(self, work: _Work, size: int) -> None:
        """Records that a response has grown by size bytes. Raises ResponseTooLarge, TooManyRequests."""
        work.response_bytes += size
        self._response_bytes += size
        if work.response_bytes > SMALL_RESPONSE_BYTES:
            bytes_max = self._budget.responses
            if work.response_bytes > bytes_max:
                raise errors.ResponseTooLarge(bytes_max, self._budget.total)
            if self._response_bytes + self.unsent_bytes() > bytes_max:
                raise errors.TooManyRequests

    def _discard(self, work: _Work) -> None:
        """Frees the partial response of a call."""
        if work.pieces is not None:
            work.pieces.close()
            work.pieces = None
        self._response_bytes -= work.response_bytes
        work.response_bytes = 0
