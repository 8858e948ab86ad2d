"""Decides when a certificate is ordered, renewed and retried. Pure. Times are in milliseconds of Unix time.

Invariants:
- At most five validations of one name fail in any hour, however many proxies run or restart. An order is stored before
  its challenge is answered, and each function that drops an unvalidated order records the time of the failure.
- No stored time delays an attempt by more than MAX_DELAY.
"""

import zlib
from dataclasses import replace
from enum import Enum, StrEnum
from typing import NamedTuple

from kvstore.services.certificates.records import Account, Certificate, Order

SECOND = 1000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR

MAX_DELAY = DAY
MAX_CLOCK_SKEW = 5 * MINUTE
REJECTION_DELAYS = (5 * SECOND, 5 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR, DAY)
"""The delays after consecutive rejections. The first is short, because the challenge may have reached a proxy that was
stopping. The last delay repeats. It is a day, because Let's Encrypt suspends a name that keeps failing more often."""
OUTAGE_DELAYS = (2 * SECOND, 5 * SECOND, 15 * SECOND, MINUTE, 5 * MINUTE, 10 * MINUTE)
"""The delays after consecutive attempts on which the CA was unavailable. The last one repeats."""
ACCOUNT_DELAYS = (2 * SECOND, 5 * SECOND, 15 * SECOND, MINUTE)
"""The consecutive pauses of an account. They stay short, because the CA may be failing for only one name."""
SECOND_TRY = 30 * SECOND
"""The delay of a second attempt after a sign of repair, in case the CA had cached the old address."""
MAX_POSTPONEMENTS = 150
"""An order is abandoned after this many attempts, which take a day, even if its certificate has been issued."""
MAX_STALLS = {"pending": 3, "finalized": 12, "valid": MAX_POSTPONEMENTS}
"""By stage, the attempts for an order that the CA has lost or does not finish. Twelve attempts take about an hour."""
NEW_SITE_RANK = 7 * DAY
"""A site without a certificate is queued as if it expired in this time: after urgent renewals, before routine ones."""
CHECK_DELAYS = (MINUTE, 2 * MINUTE, 4 * MINUTE, 8 * MINUTE, 6 * HOUR)
"""The delays after consecutive temporary failures to get renewal information (RFC 9773, 4.3.3)."""
CHECK_INTERVAL = 6 * HOUR
"""The time between two requests for renewal information, unless the CA asks for another interval."""


class Cause(StrEnum):
    """What an error is charged to."""

    NAME = "name"  # a failed validation, a forbidden name, or a rate limit of the name or its domain
    ORDER = "order"  # the CA has lost, failed or not finished one order
    ACCOUNT = "account"
    CA = "ca"
    CONFIGURATION = "configuration"


SHARED_CAUSES = (Cause.ACCOUNT, Cause.CA, Cause.CONFIGURATION)
"""The causes that affect every name, and therefore pause the account."""


class Budget(NamedTuple):
    """The numbers of failed validations at which one kind of attempt stops. Each kind leaves a reserve for the kinds
    that are more likely to succeed. Let's Encrypt allows five per hour, and suspends a name that keeps failing."""

    per_hour: int
    per_week: int = 0  # 0 for no limit


ON_TIMER, ON_REQUEST, ON_NEW_ADDRESS, ON_REACHED = Budget(3), Budget(4), Budget(4, 26), Budget(5, 40)


class Observation(NamedTuple):
    """The result of checking a name (probe.py)."""

    addresses: str = ""
    reached: bool = False


class Sign(NamedTuple):
    """An indication that the cause of a rejection has gone."""

    at_ms: int
    budget: Budget


class Action(Enum):
    ORDER = "order"  # start or resume an order
    CHECK = "check"  # ask for renewal information
    DELETE = "delete"  # delete the records of a site that needs no certificate


class Step(NamedTuple):
    action: Action
    at_ms: int


class Window(NamedTuple):
    """The period in which the CA suggests renewing a certificate (RFC 9773)."""

    start_ms: int
    end_ms: int


def next_step(certificate: Certificate, order: Order, now_ms: int, sign: Sign | None = None) -> Step:
    """Returns what to do next for a site, and when. A certificate without a chain means that the site has no
    certificate."""
    is_needed = not certificate.chain or order.url or order.requested
    due_ms = 0 if is_needed else renewal_time(certificate, order, now_ms)
    check_ms, retry_ms = plausible(order.check_ms, now_ms), plausible(order.retry_ms, now_ms)
    if certificate.renewal_id and max(now_ms, check_ms) < due_ms:
        return Step(Action.CHECK, check_ms)
    if not order.url:
        failures = _failures(order, now_ms)
        if sign and not order.outages and (last_ms := max(failures, default=0)) < sign.at_ms + SECOND_TRY:
            early_ms = sign.at_ms if last_ms < sign.at_ms else last_ms + SECOND_TRY
            # Orders that the CA has lost must not use up the name's weekly budget.
            counted = failures[-max(order.rejections, sign.budget.per_hour) :]
            retry_ms = min(retry_ms, max(early_ms, _within(sign.budget, counted)))
        retry_ms = max(retry_ms, _within(Budget(ON_REACHED.per_hour), failures))
    return Step(Action.ORDER, max(due_ms, retry_ms))


def rank(step: Step, certificate: Certificate, order: Order, now_ms: int, sign: Sign | None = None) -> int:
    """Returns a step's position among the due steps. The lowest goes first."""
    start_ms = max(step.at_ms, now_ms)
    # Names that keep failing go last, so that they cannot use up the attempts that a limited account has.
    is_failing = order.outages > 2 or (order.rejections > 1 and not (sign or order.requested))
    expiry_ms = certificate.not_after_ms if certificate.chain else start_ms + NEW_SITE_RANK
    return expiry_ms + (1000 * DAY if is_failing or step.action is not Action.ORDER else 0)


def renewal_time(certificate: Certificate, order: Order, now_ms: int = 0) -> int:
    """Returns the time that the CA suggests, or else the time at which two thirds of the lifetime have passed."""
    lifetime = max(certificate.not_after_ms - certificate.not_before_ms, 0)
    if order.renew_ms:
        return min(order.renew_ms, certificate.not_after_ms - lifetime // 20)
    due_ms = certificate.not_after_ms - lifetime // 3
    if due_ms <= certificate.obtained_ms <= now_ms + MAX_CLOCK_SKEW:
        # The clock is far ahead, and the host would renew continuously.
        return certificate.obtained_ms + lifetime // 3
    return due_ms


def plausible(time_ms: int, now_ms: int) -> int:
    """Returns the stored end of a delay, or 0 if only a wrong clock or a corrupt record can explain it."""
    return time_ms if time_ms <= now_ms + MAX_DELAY + MAX_CLOCK_SKEW else 0


def is_watched(order: Order) -> bool:
    """Returns whether a change of DNS or of the network could remove the cause of a name's last rejection."""
    return order.rejections > 0 and bool(order.challenge or not order.cause)


def sign_of_repair(order: Order, previous: Observation, current: Observation, now_ms: int) -> Sign | None:
    """Returns what two consecutive observations of a rejected name indicate."""
    if current.reached and not previous.reached:
        return Sign(now_ms, ON_REACHED)
    # A name is first observed after its first rejection, so at that point there is nothing to compare with.
    is_first = not previous.addresses and order.rejections == 1 and order.retry_ms < now_ms + SECOND_TRY
    if current.addresses != previous.addresses and not is_first:
        return Sign(now_ms, ON_NEW_ADDRESS)
    return None


def requested(order: Order, now_ms: int) -> Order:
    """Returns the state after an operator has asked to retry or renew now. The hourly limit still holds."""
    earliest_ms = 0 if order.url else _within(ON_REQUEST, _failures(order, now_ms))
    return replace(order, requested=True, retry_ms=max(now_ms, earliest_ms), updated_ms=now_ms)


def succeeded(order: Order, certificate: Certificate, now_ms: int) -> Order:
    """Returns the state after a certificate was obtained. The pause limits the rate of renewals if the CA always
    suggests renewing immediately."""
    pause = min((certificate.not_after_ms - certificate.not_before_ms) // 10, HOUR)
    failures = _failures(order, now_ms)[-ON_REACHED.per_hour :]
    return Order(rejected_ms=failures, retry_ms=max(now_ms + pause, _within(ON_TIMER, failures)))


def rejected(order: Order, error: str, now_ms: int, retry_after_ms: int = 0, expiry_ms: int = 0) -> Order:
    """Returns the state after the CA has rejected a name. The next attempt starts a new order. `expiry_ms` is when the
    current certificate expires."""
    delay = _delay(REJECTION_DELAYS, order.rejections)
    if now_ms < expiry_ms:
        delay = min(delay, max((expiry_ms - now_ms) // 2, HOUR))
    return replace(
        _dropped(order, error, now_ms, max(delay, min(retry_after_ms, MAX_DELAY))),
        cause=Cause.NAME.value,
        rejections=order.rejections + 1,
        # The proxies keep answering the challenge for the probe, unless the CA has demanded a delay.
        challenge="" if retry_after_ms else order.challenge,
    )


def abandoned(order: Order, error: str, now_ms: int) -> Order:
    """Returns the state after an order was lost through no fault of its name. The next attempt starts a new order."""
    recent_failures = sum(now_ms - DAY < at for at in _failures(order, now_ms))
    delay = min(_delay(REJECTION_DELAYS, recent_failures), HOUR)
    return replace(_dropped(order, error, now_ms, delay), cause=Cause.ORDER.value)


def postponed(
    order: Order, error: str, now_ms: int, retry_after_ms: int = 0, cause: Cause = Cause.CA
) -> Order:
    """Returns the state after a failure that may be temporary. The next attempt resumes the order, unless the order has
    had all its attempts."""
    is_counted = cause not in (Cause.ACCOUNT, Cause.CONFIGURATION)  # The account has the backoff for these.
    order = replace(
        order,
        outages=order.outages + is_counted,
        stalls=order.stalls + (cause is Cause.ORDER),
        retry_ms=now_ms + _delay(OUTAGE_DELAYS, order.outages if is_counted else 0, retry_after_ms),
        error=error,
        cause=cause.value,
    )
    max_stalls = MAX_STALLS.get(order.stage, MAX_STALLS["finalized"])
    if order.url and (order.stalls >= max_stalls or order.outages >= MAX_POSTPONEMENTS):
        return replace(_dropped(order, error, now_ms, order.retry_ms - now_ms), cause=cause.value)
    return order


def replaced_id(certificate: Certificate, order: Order) -> str:
    """Returns the `replaces` field of a new order. Every third attempt omits it, in case it makes the CA fail."""
    return "" if order.outages % 3 == 2 else certificate.renewal_id


def paused(account: Account, error: str, now_ms: int, retry_after_ms: int, cause: Cause) -> Account:
    """Returns the account after an error that affects every name. Concurrent failures count once."""
    end_ms = plausible(account.retry_ms, now_ms)
    failures = max(account.failures + (end_ms <= now_ms), 1)
    if (account.cause, cause) == (Cause.CA, Cause.ACCOUNT):  # The CA is back, so its backoff has ended.
        failures = 1
    retry_ms = now_ms + _delay(ACCOUNT_DELAYS, failures - 1, retry_after_ms)
    if retry_ms < end_ms and account.cause != Cause.CONFIGURATION:
        return account
    return replace(account, failures=failures, retry_ms=retry_ms, error=error, cause=cause.value)


def resumed(account: Account, now_ms: int) -> Account:
    """Returns the account after the CA has processed an order. A pause that began during that order still holds."""
    if now_ms < plausible(account.retry_ms, now_ms) and account.cause != Cause.CONFIGURATION:
        return replace(account, failures=0)
    return replace(account, failures=0, retry_ms=0, error="", cause="")


def may_replace(account: Account, now_ms: int) -> bool:
    """Returns whether another account may be created. CAs limit the rate of new accounts."""
    return abs(now_ms - account.replaced_ms) >= HOUR


def check_failed(order: Order, now_ms: int, retry_after_ms: int = 0) -> Order:
    """Returns the state after a temporary failure to get renewal information."""
    delay = _delay(CHECK_DELAYS, order.failed_checks, retry_after_ms)
    return replace(order, check_ms=now_ms + delay, failed_checks=order.failed_checks + 1)


def checked(
    order: Order, certificate: Certificate, window: Window | None, now_ms: int, retry_after_ms: int = 0
) -> Order:
    """Returns the state after a request for renewal information. `window` is None if the CA provided none."""
    check_ms = now_ms + min(max(retry_after_ms or CHECK_INTERVAL, MINUTE), DAY)
    order = replace(order, failed_checks=0)
    if window is None or window.end_ms <= window.start_ms:
        return replace(order, check_ms=check_ms)
    # CRC-32 / 2**32 is a fraction of the window. It is uniformly distributed over certificates, and the same at every
    # check.
    offset = (window.end_ms - window.start_ms) * zlib.crc32(certificate.renewal_id.encode()) >> 32
    return replace(order, renew_ms=max(window.start_ms + offset, 1), check_ms=check_ms)


def deletion_time(certificate: Certificate, order: Order, now_ms: int) -> int:
    """Returns when the keys of a site that is no longer routed can be deleted without losing a usable certificate or a
    backoff."""
    last_ms = max(plausible(order.retry_ms, now_ms), plausible(order.updated_ms, now_ms))
    return max(certificate.not_after_ms, last_ms + DAY)


def _dropped(order: Order, error: str, now_ms: int, delay: int) -> Order:
    """Returns the state without the order in progress, which counts as a failed validation."""
    failures = (*_failures(order, now_ms), now_ms)[-ON_REACHED.per_week :]
    return Order(
        challenge=order.challenge if order.rejections else "",
        # Behind a CDN that redirects to HTTPS, the probe needs the placeholder just as the CA does.
        placeholder=order.placeholder,
        key=order.key if order.placeholder else "",
        rejections=order.rejections,
        rejected_ms=failures,
        retry_ms=max(now_ms + delay, _within(ON_TIMER, failures)),
        error=error,
        renew_ms=order.renew_ms,
        check_ms=order.check_ms,
        requested=order.requested,
        addresses=order.addresses,
        reached=order.reached,
    )


def _delay(delays: tuple[int, ...], failures: int, retry_after_ms: int = 0) -> int:
    return max(delays[min(failures, len(delays) - 1)], min(retry_after_ms, MAX_DELAY))


def _failures(order: Order, now_ms: int) -> tuple[int, ...]:
    """Returns the times of the last week's failed validations, the oldest first."""
    return tuple(sorted(at for at in order.rejected_ms if now_ms - 7 * DAY < at <= now_ms + MAX_CLOCK_SKEW))


def _within(budget: Budget, failures: tuple[int, ...]) -> int:
    """Returns the earliest time at which another validation may fail."""
    limits = ((budget.per_hour, HOUR), (budget.per_week, 7 * DAY))
    return max(failures[-count] + period if 0 < count <= len(failures) else 0 for count, period in limits)
