"""Limits the memory of all requests that wait for this member to catch up, or for an election. Pure."""

from typing import Final

from kvstore import errors
from kvstore.member.replication.reads import ReadDone

REQUEST_OVERHEAD_BYTES: Final = 1024
"""The bytes charged for each request in addition to its size, so that the number of empty requests is bounded too."""


class WaitingMemory:
    """Counts the bytes that waiting requests, and the messages of waiting streams, may still use."""

    def __init__(self, bytes_max: int) -> None:
        self.free_bytes = bytes_max

    def reserve(self, size_bytes: int) -> bool:
        """Reserves memory until release() is called. Returns False if there is no room."""
        if size_bytes > self.free_bytes:
            return False
        self.free_bytes -= size_bytes
        return True

    def release(self, size_bytes: int) -> None:
        self.free_bytes += size_bytes

    def admit(self, size_bytes: int, done: ReadDone) -> ReadDone | None:
        """Reserves memory for a request. Returns a callback that releases the memory and then calls `done`, or None if
        there is no room."""
        reserved_bytes = size_bytes + REQUEST_OVERHEAD_BYTES

        def finished(problem: errors.StoreError | None) -> None:
            nonlocal reserved_bytes
            self.release(reserved_bytes)
            reserved_bytes = 0  # The driver calls a callback again if it raises an exception.
            done(problem)

        return finished if self.reserve(reserved_bytes) else None
