"""A token bucket, which allows short bursts and limits the average rate. Pure: callers pass in monotonic seconds."""


class TokenBucket:
    """A rate limiter whose bucket starts full."""

    __slots__ = ("_burst", "_per_s", "_refilled_at", "_tokens")

    def __init__(self, *, per_s: float, burst: float, now: float) -> None:
        """The bucket gains `per_s` tokens per second, and holds at most `burst` tokens."""
        self._per_s = per_s
        self._burst = burst
        self._tokens = burst
        self._refilled_at = now

    def __repr__(self) -> str:
        return f"<TokenBucket {self._tokens:g}/{self._burst:g} per_s={self._per_s:g}>"

    @property
    def taken(self) -> float:
        """The number of tokens missing from a full bucket, as of the last refill."""
        return self._burst - self._tokens

    def refill(self, now: float) -> float:
        """Returns the number of tokens at `now`."""
        self._tokens = min(self._burst, self._tokens + max(0.0, now - self._refilled_at) * self._per_s)
        self._refilled_at = now
        return self._tokens

    def take(self, now: float, cost: float = 1) -> bool:
        """Takes `cost` tokens. If there are fewer, takes none and returns False."""
        if self.refill(now) < cost:
            return False
        self._tokens -= cost
        return True

    def set_rate(self, *, per_s: float, burst: float, now: float) -> None:
        """Changes the limits from now on. Tokens above the new burst are lost."""
        if (per_s, burst) != (self._per_s, self._burst):
            self.refill(now)
            self._per_s, self._burst = per_s, burst
            self._tokens = min(self._tokens, burst)

    def wait_s(self, cost: float = 1) -> float:
        """Returns the seconds from the last refill() until `cost` tokens are available."""
        return max(0.0, (cost - self._tokens) / self._per_s)
