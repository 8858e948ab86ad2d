"""Runs the jobs of client calls on the scheduler, and limits the memory that their partial responses take.

All responses share one memory budget, from the first step of their job until they are sent. A call whose response alone
exceeds the budget fails with ResponseTooLarge. If only the total of all responses exceeds the budget, a call with a
large response fails with TooManyRequests.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvstore import errors
from kvstore.member.state.machine import StateMachine
from kvstore.rpc import StreamCall, UnaryCall
from kvstore.shared.memory_budget import MemoryBudget
from kvstore.shared.scheduler import Job

STARTED_MAX: Final = 8
"""The number of RPCs, at most one per client, that may keep a partial response between steps. Other RPCs wait."""
SMALL_RESPONSE_BYTES: Final = 2 << 20
"""A response of up to this many bytes is never rejected because other responses use the memory budget, so that a slow
reader cannot block ordinary reads."""


@dataclass(slots=True, eq=False)
class _Work:
    call: UnaryCall | StreamCall
    client: Hashable
    begin: Callable[[], Job[None]]
    refuse: Callable[[errors.StoreError], None]
    on_end: Callable[[], None] | None
    is_waiting: bool = False


class LongCalls:
    """Admits the calls that need more than one step, and restarts them when a snapshot replaces the state."""

    def __init__(
        self,
        machine: StateMachine,
        client_of: Callable[[UnaryCall | StreamCall], Hashable],
        unsent_bytes: Callable[[], int],
    ) -> None:
        """`unsent_bytes` returns the size of the finished responses that the transport still holds."""
        self.unsent_bytes = unsent_bytes
        self._machine = machine
        self._memory = MemoryBudget(machine.memory_bytes)
        self._client_of = client_of
        self._response_bytes = 0  # the total size of the partial responses of all unfinished calls
        self._started: dict[Hashable, _Work] = {}
        self._waiting: OrderedDict[Hashable, deque[_Work]] = OrderedDict()

    def run(
        self,
        call: UnaryCall | StreamCall,
        begin: Callable[[], Job[None]],
        refuse: Callable[[errors.StoreError], None],
        on_end: Callable[[], None] | None = None,
    ) -> None:
        """Runs the job that begin() returns, which sends the response when it finishes. An unfinished job may be
        discarded and restarted. `refuse` receives the job's error. `on_end` is called once, when the RPC is completed,
        rejected or canceled."""
        self._start(_Work(call, self._client_of(call), begin, refuse, on_end))

    def check_room(self, call: UnaryCall) -> None:
        """Raises TooManyRequests if unsent responses have used up the budget, and the caller is not reading its own.
        Call it when a job begins, which may be long after its request arrived."""
        if call.congested and self.unsent_bytes() > self._memory.responses:
            raise errors.TooManyRequests

    def _start(self, work: _Work, *, is_resumed: bool = False) -> None:
        self._machine.scheduler.start(
            self._supervise(work),
            client=work.client,
            is_cancelled=lambda: work.call.cancelled,
            on_error=work.refuse,
            on_end=partial(self._ended, work),
            defer=is_resumed,
        )

    def _supervise(self, work: _Work) -> Job[None]:
        machine, meter, clock = self._machine, self._machine.meter, self._machine.meter.clock
        while True:
            keyspace, job, size = machine.keyspace, work.begin(), 0
            is_suspended = False
            try:
                while keyspace is machine.keyspace:
                    began, before, is_suspended = clock(), meter.response_bytes, False
                    is_suspended = next(job, True) is None
                    work.call.usage.seconds += clock() - began
                    if not is_suspended or not self._admit(work):
                        return
                    size += meter.response_bytes - before
                    self._response_bytes += meter.response_bytes - before
                    self._check_memory(size)
                    yield
            finally:
                self._response_bytes -= size
                if is_suspended:  # close() fails on a compiled generator that has finished
                    job.close()

    def _admit(self, work: _Work) -> bool:
        """Returns whether an RPC may keep its partial response. If not, the RPC is queued and restarted later."""
        if len(self._started) < STARTED_MAX:
            self._started.setdefault(work.client, work)
        work.is_waiting = self._started.get(work.client) is not work
        if work.is_waiting:
            self._waiting.setdefault(work.client, deque()).append(work)
        return not work.is_waiting

    def _check_memory(self, size: int) -> None:
        if size > SMALL_RESPONSE_BYTES:
            bytes_max = self._memory.responses
            if size > bytes_max:
                raise errors.ResponseTooLarge(bytes_max, self._memory.total)
            if self._response_bytes + self.unsent_bytes() > bytes_max:
                raise errors.TooManyRequests

    def _ended(self, work: _Work) -> None:
        if work.is_waiting:
            return
        if self._started.get(work.client) is work:
            del self._started[work.client]
            self._resume_next()
        if work.on_end is not None:
            work.on_end()

    def _resume_next(self) -> None:
        """Gives the free slot to the next waiting client that does not have one."""
        for client in self._waiting:
            if client not in self._started:
                queue = self._waiting.pop(client)
                work = self._started[client] = queue.popleft()
                if queue:
                    self._waiting[client] = queue
                work.is_waiting = False
                self._start(work, is_resumed=True)
                return
