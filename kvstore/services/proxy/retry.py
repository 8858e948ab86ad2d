"""Decides whether a failed request is sent to another instance. Pure: `now` is passed in, in seconds.

A retry needs two things: the request cannot take effect twice (may_retry), and the retry budget is not used up. The
budget protects the instances: when many requests fail, retrying all of them multiplies the load on those that still
respond. As in Finagle and Envoy, the budget is a fraction of the recent requests, plus a minimum for low-traffic
services.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final

IDEMPOTENT_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS", "PUT", "DELETE", "TRACE"))  # RFC 9110 9.2.2
WINDOW_S: Final = 10
MAX_DELIVERIES: Final = 2
"""How often a request may reach an application. The request itself may be what crashes each instance that gets it.
Exchange.forgive() makes an exception for planned stops."""


class Fault(StrEnum):
    """Why an instance did not respond. The values appear on the status page and as metric labels."""

    CONNECT_FAILED = "not connected"  # nothing reached the instance
    RESET = "broken off"  # the connection broke before the response; the request may have been processed
    TIMEOUT = "too slow"


def may_retry(fault: Fault, method: str, *, is_body_replayable: bool) -> bool:
    """Returns whether a retry is safe. `is_body_replayable` is true if the entire body can still be sent, or if there
    is no body."""
    if not is_body_replayable or fault is Fault.TIMEOUT:
        return False
    return fault is Fault.CONNECT_FAILED or method in IDEMPOTENT_METHODS


@dataclass(slots=True)
class Attempt:
    """A failed attempt to send a request to one instance."""

    instance_id: str
    fault: Fault
    is_slow: bool  # whether the instance neither accepted nor refused the connection in time
    is_session: bool  # whether the request's session is on this instance
    had_other: bool  # whether an untried instance remained afterward


class Step(Enum):
    """What follows a failed attempt."""

    RETRY = auto()  # at the next instance, at the expense of the budget
    MOVE_SESSION = auto()  # to the next instance, without budget
    RETURN_TO_SLOW = auto()  # to the instance that passed_over() names, without budget
    HAND_BACK = auto()  # All instances are down, so the request may be held.
    OUT_OF_BUDGET = auto()
    GIVE_UP = auto()


def passed_over(attempts: Sequence[Attempt]) -> str:
    """Returns the ID of the last instance that was slow to accept, if it was left for another and has not been tried
    again. Otherwise returns ""."""
    slow_id = ""
    for attempt in attempts:
        if attempt.is_slow:
            slow_id = attempt.instance_id if attempt.had_other else ""
        elif attempt.instance_id == slow_id:
            slow_id = ""
    return slow_id


def next_step(last: Attempt, *, may_repeat: bool, can_return: bool, can_hold: bool, has_budget: bool) -> Step:
    """Decides how a request continues after an attempt. `may_repeat` is Exchange.may_repeat(), and `can_return` says
    whether an instance that was passed over is still usable."""
    if not may_repeat:
        return Step.GIVE_UP
    if not last.had_other and can_return and not last.is_slow:
        return Step.RETURN_TO_SLOW
    if not last.had_other and can_hold:
        return Step.HAND_BACK
    if last.is_session and last.fault is Fault.CONNECT_FAILED:
        # Sessions ignore ejection, so those of a crashed instance would use up the budget.
        return Step.MOVE_SESSION
    return Step.RETRY if has_budget else Step.OUT_OF_BUDGET


def final_fault(attempts: Sequence[Attempt]) -> Fault:
    """Returns the fault that decides the error response. It is CONNECT_FAILED only if no instance has accepted."""
    fault = Fault.CONNECT_FAILED
    for attempt in attempts:
        if attempt.fault is not Fault.CONNECT_FAILED:
            fault = attempt.fault
    return fault


@dataclass(slots=True)
class _Bucket:
    second: int  # the clock's value in whole seconds
    requests: int = 0
    retries: int = 0


@dataclass(slots=True)
class RetryBudget:
    """Allows `share` * requests + `min_per_s` * WINDOW_S retries within the last WINDOW_S seconds, counted in
    one-second buckets."""

    share: float = 0.2  # retries per request
    min_per_s: float = 10.0
    retry_count: int = 0  # retries allowed since the start
    refused_count: int = 0  # retries denied since the start
    _buckets: deque[_Bucket] = field(default_factory=deque)
    """The non-empty buckets of the current window."""

    def deposit(self, now: float) -> None:
        """Counts a new request, which adds to the budget."""
        self._current(now).requests += 1

    def try_withdraw(self, now: float) -> bool:
        """Counts a retry and returns True, or returns False when the budget is used up."""
        if not self.has_retry(now):
            self.refused_count += 1
            return False
        self._current(now).retries += 1
        self.retry_count += 1
        return True

    def has_retry(self, now: float) -> bool:
        """Returns whether try_withdraw() would succeed."""
        self._current(now)  # drops the expired buckets
        max_retries = (
            self.share * sum(bucket.requests for bucket in self._buckets) + self.min_per_s * WINDOW_S
        )
        return sum(bucket.retries for bucket in self._buckets) + 1 <= max_retries

    def _current(self, now: float) -> _Bucket:
        second = int(now)
        if not self._buckets or self._buckets[-1].second < second:
            self._buckets.append(_Bucket(second))
            while self._buckets[0].second <= second - WINDOW_S:
                self._buckets.popleft()
        return self._buckets[-1]
