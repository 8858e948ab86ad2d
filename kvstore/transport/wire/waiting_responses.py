"""Makes large responses wait until there is memory to send them. Pure."""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from kvstore import log
from kvstore.shared.memory_budget import MemoryBudget
from kvstore.transport.wire.accounts import UNLIMITED, Accounts, copies_of
from kvstore.transport.wire.spare_memory import SpareMemory

RETRY_S: Final = 0.02
"""The interval in seconds at which waiting responses look for memory. The kernel does not report that it has sent
data."""
_OVERTAKING_BYTES_MAX: Final = 128 << 10
"""A response of up to this many bytes may use memory that the next waiter has claimed."""


class Cancellable(Protocol):
    @property
    def cancelled(self) -> bool: ...


class _Waiter(NamedTuple):
    size: int
    call: Cancellable
    resume: Callable[[], None]


class WaitingResponses:
    """The queue of the responses that wait for memory."""

    def __init__(
        self,
        budget: MemoryBudget,
        accounts: Accounts,
        spare: SpareMemory,
        *,
        call_later: Callable[[float, Callable[[], None]], object],
        on_shortage: Callable[[int], None],
    ) -> None:
        """`on_shortage` is called with the missing bytes in each round in which the next response keeps waiting."""
        self._accounts = accounts
        self._spare = spare
        self._call_later = call_later
        self._on_shortage = on_shortage
        self._step_bytes = budget.measurement_step
        self._headroom_bytes = budget.response_headroom
        self._waiters: list[_Waiter] = []
        self._is_newest_next = False
        self._claimed_bytes = 0
        """The memory that is set aside for the next waiter. Smaller responses would take all that becomes free."""

    def has_room(self, size: int) -> bool:
        spare = self._spare
        if spare.bytes >= self._wanted(size):
            return True
        is_recent = bool(self._waiters) and spare.unrefreshed_bytes < self._step_bytes
        if not is_recent and not self._is_drained():
            spare.recover(self._wanted(size))
        return spare.bytes >= self._wanted(size) or self._is_drained()

    def _wanted(self, size: int) -> int:
        """Returns the spare memory that sending `size` bytes requires. It leaves room for a smaller response."""
        claimed_bytes = self._claimed_bytes if size > _OVERTAKING_BYTES_MAX else 0
        return self._accounts.reserved_bytes + claimed_bytes + 2 * copies_of(size) + self._headroom_bytes

    def _is_drained(self) -> bool:
        """Returns whether the buffers are so small that waiting for them is pointless."""
        return self._accounts.buffered_bytes <= self._step_bytes or not self._accounts.may_have_large_buffers

    def add(self, size: int, call: Cancellable, resume: Callable[[], None], *, is_oldest: bool) -> None:
        if not self._waiters:
            self._call_later(RETRY_S, self._resume_waiters)
        self._waiters.insert(0 if is_oldest else len(self._waiters), _Waiter(size, call, resume))

    def _resume_waiters(self) -> None:
        waiters = [waiter for waiter in self._waiters if not waiter.call.cancelled]
        self._spare.recover(UNLIMITED)
        resumed: list[_Waiter] = []
        remaining: list[_Waiter] = []
        spare_bytes, had_claim, self._claimed_bytes = self._spare.bytes, self._claimed_bytes > 0, 0
        # The oldest and the newest take turns, so that neither a crowd that never reads nor newcomers starve a call.
        if self._is_newest_next:
            waiters.reverse()
        for waiter in waiters:
            is_next = waiter is waiters[0]
            fits = spare_bytes >= waiter.size + self._wanted(waiter.size)
            if fits or (is_next and self._is_drained() and not self._accounts.building_bytes):
                resumed.append(waiter)
                # A waiter that had to claim its memory gets a head start.
                spare_bytes = (
                    0 if is_next and had_claim else spare_bytes - waiter.size - copies_of(waiter.size)
                )
            else:
                remaining.append(waiter)
                if is_next:
                    self._claimed_bytes = 3 * copies_of(waiter.size)
        self._waiters = remaining[::-1] if self._is_newest_next else remaining
        self._is_newest_next ^= not self._claimed_bytes
        if remaining:
            self._call_later(RETRY_S, self._resume_waiters)
        if self._claimed_bytes:
            needed_bytes = sum([waiter.size + copies_of(waiter.size) for waiter in remaining])
            self._on_shortage(needed_bytes + self._wanted(remaining[0].size) - spare_bytes)
        for waiter in resumed:
            log.contained(waiter.resume)
