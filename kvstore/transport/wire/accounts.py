"""Records how much memory each client connection holds, and when its client last made progress. Pure.

Invariants:
  1. The sums in Accounts are the sums over the open accounts.
  2. Time in which the member did not run, or did not read from a connection, never counts as a client's stall.
"""

from collections.abc import Callable
from typing import Final, Protocol

UNLIMITED: Final = 1 << 60
SMALL_BYTES: Final = 32 << 10
"""A request or response of up to this many bytes never waits and is never rejected because of the memory that others
use, so stalled transfers cannot block ordinary calls."""
STALL_S: Final = 3.0
"""A client that makes no progress for this many seconds has stalled. The member sees progress only when the client
reopens a window of TCP or HTTP/2."""
GAP_MAX_S: Final = 0.25
"""A running member reads its RunningClock more often than this, in seconds. The rest of a longer gap was a pause."""
SOCKET_BYTES: Final = 4 << 10
"""The kernel's memory for an idle socket, which counts toward the limit of a control group."""
TRANSPORT_BYTES: Final = "memory_bytes"
"""The name under which the get_extra_info() of a TLS transport returns the memory that the transport needs."""
_COPIED_BYTES_MAX: Final = 1 << 20
_COPIES: Final = 3
"""On its way out, up to _COPIED_BYTES_MAX of a response is copied: to JSON, into frames, and into the socket."""


def copies_of(size: int) -> int:
    """Returns the memory that sending a response of `size` bytes takes in addition to the response."""
    return _COPIES * min(size, _COPIED_BYTES_MAX)


class Holder(Protocol):
    """The connection that an account belongs to."""

    def report_memory(self) -> None:
        """Calls Account.record(). It is needed because a transport does not report that its buffer has shrunk."""

    def drop_caches(self) -> None: ...

    def send_queue(self) -> tuple[int, float]:
        """Returns the bytes that the kernel has yet to deliver, and the seconds since it last delivered any."""

    def discard(self) -> None:
        """Closes the connection and frees its buffers. The account must be closed when they have been freed."""


class RunningClock:
    """Counts the seconds in which the member has run. It stands still while the process is stopped, starved of CPU
    time, or blocked."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._read_at = monotonic()
        self.paused_s = 0.0

    def now(self) -> float:
        previous, self._read_at = self._read_at, self._monotonic()
        self.paused_s += max(0.0, self._read_at - previous - GAP_MAX_S)
        return self._read_at - self.paused_s


class Account:
    """The memory that one connection holds."""

    def __init__(self, accounts: Accounts, holder: Holder) -> None:
        self._accounts = accounts
        self.holder: Holder | None = holder  # None once the account is closed
        self.held_bytes = 0  # buffers: unfinished requests and unsent responses
        # The connection sets these parts of held_bytes, which cannot be divided:
        self.message_bytes = 0  # the largest finished gRPC response, with all of its fragments
        self.converting_bytes = 0  # a JSON response, which grows while it is converted and written
        self.sent_bytes = 0  # an upper bound of the kernel's send queue
        self.reserved_bytes = 0  # for the copies that have not been made yet
        self.resident_bytes = 0  # what an idle connection needs too: its state, RPCs, watches and caches
        self.added_bytes = 0  # the growth of resident_bytes since everything last fit
        self._unsent_bytes = 0
        self._is_receiving = False
        self._is_reading = True
        self.progressed_at = 0.0  # by the RunningClock
        self._paused_s = accounts.clock.paused_s  # as of the last refresh
        self.is_aborted = False
        accounts.open[self] = None

    @property
    def buffered_bytes(self) -> int:
        return self.held_bytes + self.sent_bytes

    def record(self, held_bytes: int, unsent_bytes: int, unfinished_bytes: int) -> None:
        """Records the connection's buffers, which may abort this connection or others. Of `held_bytes`, `unsent_bytes`
        wait for the client to read, and `unfinished_bytes` for it to send the rest of a request. A client with unsent
        bytes makes progress only by reading."""
        growth, accounts = held_bytes - self.held_bytes, self._accounts
        if (not growth and unsent_bytes == self._unsent_bytes) or self.holder is None:
            return
        if unsent_bytes < self._unsent_bytes or not self._unsent_bytes:
            self.progressed_at = accounts.clock.now()
            self._reserve(copies_of(held_bytes) if held_bytes > SMALL_BYTES else 0)
        self.held_bytes, self._unsent_bytes = held_bytes, unsent_bytes
        self._is_receiving = unfinished_bytes > SMALL_BYTES
        accounts.held_bytes += growth
        if growth > 0:
            self._buffers_grew(growth)
            if accounts.is_overdrawn and self.held_bytes > SMALL_BYTES:
                self.abort()

    def _buffers_grew(self, size: int) -> None:
        if self.buffered_bytes > SMALL_BYTES:
            self._accounts.may_have_large_buffers = True
        self._accounts.grew(size)

    def _reserve(self, size: int) -> None:
        self._accounts.reserved_bytes += size - self.reserved_bytes
        self.reserved_bytes = size

    def set_resident(self, size: int) -> None:
        """Records the memory that the connection needs without its buffers, which may abort connections."""
        growth, accounts = size - self.resident_bytes, self._accounts
        if not growth or self.holder is None:
            return
        if not self.added_bytes and growth > 0:
            accounts.grown[self] = None
        self.resident_bytes, self.added_bytes = size, max(0, self.added_bytes + growth)
        accounts.resident_bytes += growth
        if growth > 0:
            accounts.grew(growth)

    def wrote(self, size: int) -> None:
        """Counts bytes that were written to the socket, until refresh() finds that the kernel has delivered them."""
        if self.holder is not None:
            self.sent_bytes += size
            self._accounts.sent_bytes += size
            self._buffers_grew(size)

    def refresh(self, now: float) -> None:
        """Finds out what the client has read."""
        holder = self.holder
        if holder is None or self.is_aborted:
            return
        holder.report_memory()
        queued_bytes, idle_s = holder.send_queue()
        self._accounts.sent_bytes += queued_bytes - self.sent_bytes
        self.sent_bytes = queued_bytes
        paused_before_s, self._paused_s = self._paused_s, self._accounts.clock.paused_s
        if queued_bytes:  # The kernel's `idle_s` includes the member's pauses.
            idle_s = max(0.0, idle_s - (self._paused_s - paused_before_s))
            self.progressed_at = max(self.progressed_at, now - idle_s)
        if self.has_stalled(now):
            self._reserve(0)

    def set_reading(self, is_reading: bool) -> None:
        """Records whether the member reads from the connection. While it does not, the client cannot finish a
        request."""
        self._is_reading = is_reading
        if is_reading and self._is_receiving and not self._unsent_bytes:
            self.progressed_at = self._accounts.clock.now()

    def has_stalled(self, now: float) -> bool:
        """Returns whether the member has been waiting for the client for too long, with large buffers."""
        is_awaited = (
            (self._is_receiving and self._is_reading) or self._unsent_bytes > 0 or self.sent_bytes > 0
        )
        return is_awaited and self.buffered_bytes > SMALL_BYTES and now - self.progressed_at >= STALL_S

    def abort(self) -> None:
        if not self.is_aborted and self.holder is not None:
            self.is_aborted = True
            self._accounts.aborted[self] = None
            self.holder.discard()

    def close(self) -> None:
        """Removes the account when its connection has closed."""
        if self.holder is None:
            return
        self.record(0, 0, 0)
        self.set_resident(0)
        self._reserve(0)
        self._accounts.sent_bytes -= self.sent_bytes
        self.sent_bytes, self.holder = 0, None
        self._accounts.remove(self)


class Accounts:
    """The accounts of all connections, and their sums."""

    def __init__(self, clock: RunningClock, grew: Callable[[int], None]) -> None:
        """`grew` is called with the size of each growth, and may abort connections."""
        self.clock = clock
        self.grew = grew
        self.open: dict[Account, None] = {}
        self.grown: dict[Account, None] = {}  # the accounts that may have added_bytes
        self.aborted: dict[Account, None] = {}  # the aborted accounts that have not freed their memory yet
        self.held_bytes = self.sent_bytes = self.reserved_bytes = self.resident_bytes = 0
        self.building_bytes = 0  # of unfinished responses, which have no account yet
        self.may_have_large_buffers = False
        """Whether an account has held more than SMALL_BYTES at the last refresh or since then."""
        self.is_checking = False
        """While a check is in progress, what a closed connection held must be freed immediately."""
        self.is_overdrawn = False
        """An aborted HTTP connection frees its memory in a later iteration of the event loop. If that would be too
        late, no large buffer may grow until then."""

    @property
    def buffered_bytes(self) -> int:
        return self.held_bytes + self.sent_bytes

    def buffering(self) -> list[Account]:
        return [account for account in self.open if account.buffered_bytes and not account.is_aborted]

    def refresh(self) -> None:
        """Finds out what the clients have read."""
        was_checking, self.is_checking, now = self.is_checking, True, self.clock.now()
        accounts = self.buffering()
        for account in accounts:
            account.refresh(now)
        self.may_have_large_buffers = any(
            account.buffered_bytes > SMALL_BYTES for account in (*accounts, *self.aborted)
        )
        self.is_checking = was_checking

    def remove(self, account: Account) -> None:
        del self.open[account]
        self.grown.pop(account, None)
        self.aborted.pop(account, None)
        self.is_overdrawn = self.is_overdrawn and bool(self.aborted)
