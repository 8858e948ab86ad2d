"""Decides when a certificate is ordered, renewed and retried. Pure. Times are in milliseconds of Unix time.

Invariant: at most REJECTIONS_PER_HOUR validations of one name fail in any hour, however many proxies run or restart.
The CA validates an order once. An order is stored before its challenge is answered, and is replaced only by
succeeded() or rejected(). rejected() records the time of the failure, so the stored Order accounts for every failed
validation.
"""

from __future__ import annotations

import zlib
from dataclasses import replace
from enum import Enum
from typing import NamedTuple

from kvstore.services.certificates.records import Certificate, Order

SECOND = 1000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR

REJECTIONS_PER_HOUR = 4
"""Let's Encrypt allows five failed validations per name and hour."""
REJECTION_DELAYS = (5 * SECOND, MINUTE, 10 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR, DAY)
"""The delays after consecutive rejections. The first is short, because the challenge may have reached a proxy that was
stopping. The last delay repeats. It is a day, because Let's Encrypt suspends a name that keeps failing more often."""
OUTAGE_DELAYS = (2 * SECOND, 5 * SECOND, 15 * SECOND, MINUTE, 5 * MINUTE, 10 * MINUTE)
"""The delays after consecutive attempts on which the CA was unavailable. The last one repeats."""
MAX_RETRY_AFTER = 7 * DAY
CHECK_INTERVAL = 6 * HOUR
"""The time between two requests for renewal information, unless the CA asks for another interval."""


class Action(Enum):
    ORDER = "order"  # start or resume an order
    CHECK = "check"  # ask for renewal information


class Step(NamedTuple):
    action: Action
    at_ms: int


class Window(NamedTuple):
    """The period in which the CA suggests renewing a certificate (RFC 9773)."""

    start_ms: int
    end_ms: int


def next_step(certificate: Certificate, order: Order, now_ms: int) -> Step:
    """Returns what to do next for a site, and when. A certificate without a chain means that the site has no
    certificate."""
    due_ms = renewal_time(certificate, order) if certificate.chain and not order.url else 0
    if certificate.renewal_id and max(now_ms, order.check_ms) < due_ms:
        return Step(Action.CHECK, order.check_ms)
    return Step(Action.ORDER, max(due_ms, order.retry_ms))


def renewal_time(certificate: Certificate, order: Order) -> int:
    """Returns the time that the CA suggests, or else the time at which two thirds of the lifetime have passed."""
    lifetime = certificate.not_after_ms - certificate.not_before_ms
    if order.renew_ms:
        return min(order.renew_ms, certificate.not_after_ms - lifetime // 20)
    # The second term keeps a host whose clock is far ahead from renewing continuously.
    return max(certificate.not_before_ms + lifetime * 2 // 3, certificate.obtained_ms + lifetime // 3)


def succeeded(order: Order, certificate: Certificate, now_ms: int) -> Order:
    """Returns the state after a certificate was obtained. The pause limits the rate of renewals if the CA always
    suggests renewing immediately."""
    pause = min((certificate.not_after_ms - certificate.not_before_ms) // 10, HOUR)
    retry_ms = max(now_ms + pause, _within_hourly_limit(order.rejected_ms))
    return Order(rejected_ms=order.rejected_ms, retry_ms=retry_ms)


def rejected(order: Order, error: str, now_ms: int, retry_after_ms: int = 0) -> Order:
    """Returns the state after the CA has rejected an order or a name. The next attempt starts a new order."""
    times = (*order.rejected_ms, now_ms)[-REJECTIONS_PER_HOUR:]
    delay = _delay(REJECTION_DELAYS, order.rejections, retry_after_ms)
    return Order(
        rejections=order.rejections + 1,
        rejected_ms=times,
        retry_ms=max(now_ms + delay, _within_hourly_limit(times)),
        error=error,
        renew_ms=order.renew_ms,
        check_ms=order.check_ms,
    )


def postponed(order: Order, error: str, now_ms: int, retry_after_ms: int = 0) -> Order:
    """Returns the state after the CA was unavailable or applied a rate limit. The next attempt resumes the order."""
    delay = _delay(OUTAGE_DELAYS, order.outages, retry_after_ms)
    return replace(order, outages=order.outages + 1, retry_ms=now_ms + delay, error=error)


def checked(
    order: Order, certificate: Certificate, window: Window | None, now_ms: int, retry_after_ms: int = 0
) -> Order:
    """Returns the state after a request for renewal information. `window` is None if the CA provided none."""
    check_ms = now_ms + min(max(retry_after_ms or CHECK_INTERVAL, MINUTE), DAY)
    if window is None or window.end_ms <= window.start_ms:
        return replace(order, check_ms=check_ms)
    # CRC-32 / 2**32 is a fraction of the window. It is uniformly distributed over certificates, and the same at every
    # check.
    offset = (window.end_ms - window.start_ms) * zlib.crc32(certificate.renewal_id.encode()) >> 32
    return replace(order, renew_ms=max(window.start_ms + offset, 1), check_ms=check_ms)


def is_obsolete(certificate: Certificate, order: Order, now_ms: int) -> bool:
    """Returns whether the keys of a site that is no longer routed can be deleted without losing a usable certificate
    or a backoff."""
    return certificate.not_after_ms < now_ms and max(order.retry_ms, order.updated_ms) + DAY < now_ms


def _delay(delays: tuple[int, ...], failures: int, retry_after_ms: int) -> int:
    return max(delays[min(failures, len(delays) - 1)], min(retry_after_ms, MAX_RETRY_AFTER))


def _within_hourly_limit(rejected_ms: tuple[int, ...]) -> int:
    """Returns the earliest time at which another validation may fail."""
    return rejected_ms[-REJECTIONS_PER_HOUR] + HOUR if len(rejected_ms) >= REJECTIONS_PER_HOUR else 0
