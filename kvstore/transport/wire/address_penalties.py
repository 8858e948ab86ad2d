"""Penalizes a client address after one of its connections was closed for a protocol violation.

New connections from a penalized address are not read for a while. Each connection's rate limits start afresh, so
without a penalty a client could flood indefinitely by reconnecting. One flood is enough for a penalty. Other violations
may be mistakes, so they count only if they are frequent. Existing connections from the address are not affected. Pure.
"""

from typing import Final

from kvstore.shared.token_bucket import TokenBucket

ADDRESSES_MAX: Final = 1_000
FAULTS_PER_S, FAULTS_BURST = 1.0, 10.0
"""The tolerated rate of violations, which well-behaved clients stay below. For example, grpc-go halves its ping rate
each time it is told that it pings too often."""


class AddressPenalties:
    """Tracks the violations and penalties of up to ADDRESSES_MAX client addresses. Times are in seconds."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._until: dict[str, float] = {}  # when each address's penalty ends, earliest first
        self._faults: dict[str, TokenBucket] = {}  # by address, least recent violation first

    def flooded(self, address: str, now: float) -> None:
        """Starts a penalty for `address`, and removes the penalties that have expired or exceed ADDRESSES_MAX."""
        self._until.pop(address, None)
        self._until[address] = now + self._wait_s
        for other, until in list(self._until.items()):
            if until > now and len(self._until) <= ADDRESSES_MAX:
                break
            del self._until[other]

    def faulted(self, address: str, now: float) -> None:
        """Records that a connection from `address` violated the protocol or a limit, other than by flooding."""
        faults = self._faults.pop(address, None)
        if faults is None:
            faults = TokenBucket(per_s=FAULTS_PER_S, burst=FAULTS_BURST, now=now)
        self._faults[address] = faults
        if len(self._faults) > ADDRESSES_MAX:
            del self._faults[next(iter(self._faults))]
        if not faults.take(now):
            self.flooded(address, now)

    def wait_s(self, address: str, now: float) -> float:
        """Returns the seconds to wait before reading a new connection from `address`, which is usually 0."""
        until = self._until.get(address)
        return 0.0 if until is None else max(0.0, until - now)
