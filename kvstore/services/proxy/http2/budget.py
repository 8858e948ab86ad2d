"""The memory that the streams of one connection share for the bodies of requests and responses.

Every stream may always hold a small amount, and borrows more as a fraction of what is free (the dynamic thresholds of
Choudhury and Hahne). No stream waits for memory that another holds, so a stream that is blocked by its own window or by
its instance can make the others use smaller steps, but cannot stop them.
"""

from collections.abc import Callable
from typing import Final

BUDGET_BYTES: Final = 1280 * 1024
"""The memory of a connection. One upload gets a window of 960 KiB, or 20 MB per second at a round trip of 50 ms."""
MIN_READ_BYTES: Final = 4 * 1024  # holds the head of a typical response


class Budget:
    """Counts the free memory, which is negative if the streams' guaranteed amounts exceed the budget."""

    def __init__(self, on_growth: Callable[[int], None]) -> None:
        """`on_growth` gets the number of bytes by which the streams hold more than ever before."""
        self.free_bytes = BUDGET_BYTES
        self._least_free_bytes = BUDGET_BYTES
        self._on_growth = on_growth

    def take(self, size_bytes: int) -> None:
        """Counts memory as used, or as free again if `size_bytes` is negative."""
        self.free_bytes -= size_bytes
        if self.free_bytes < self._least_free_bytes:
            growth_bytes, self._least_free_bytes = self._least_free_bytes - self.free_bytes, self.free_bytes
            self._on_growth(growth_bytes)

    def read_bytes(self) -> int:
        """Returns how much of a response a stream may read ahead of the client."""
        return max(self.free_bytes // 16, MIN_READ_BYTES)

    def window_bytes(self, held_bytes: int) -> int:
        """Returns the largest window for an upload that already holds `held_bytes`. Its fraction is larger than that of
        a response, because the window has to cover a round trip to the client."""
        return (self.free_bytes + held_bytes) * 3 // 4
