"""Tests when certificates are ordered, renewed and retried."""

import random
from dataclasses import replace

import pytest

from kvstore.services.certificates import schedule
from kvstore.services.certificates.records import Certificate, Order, decode, encode
from kvstore.services.certificates.schedule import DAY, HOUR, MINUTE, Action, Step, Window, next_step
from tests.support.depth import scaled

NOW = 1_800_000_000_000


def certificate(lifetime=90 * DAY, at=NOW, renewal_id=""):
    return Certificate("chain", "key", "secret", at, at + lifetime, at, renewal_id)


def test_a_missing_certificate_is_ordered_immediately():
    assert next_step(Certificate(), Order(), NOW) == Step(Action.ORDER, 0)


@pytest.mark.parametrize("lifetime", [90 * DAY, 6 * DAY, 3 * MINUTE])
def test_a_certificate_is_renewed_at_two_thirds_of_its_lifetime(lifetime):
    assert next_step(certificate(lifetime), Order(), NOW) == Step(Action.ORDER, NOW + lifetime * 2 // 3)


def test_a_clock_that_is_a_year_ahead_does_not_renew_continuously():
    future_now = NOW + 365 * DAY
    assert (
        next_step(replace(certificate(), obtained_ms=future_now), Order(), future_now).at_ms
        == future_now + 30 * DAY
    )


def test_renewal_times_are_spread_over_the_suggested_window_and_do_not_move():
    window, days = Window(NOW + 70 * DAY, NOW + 80 * DAY), set()
    for number in range(200):
        current_certificate = certificate(renewal_id=f"issuer.{number}")
        order = schedule.checked(Order(), current_certificate, window, NOW)
        assert next_step(current_certificate, order, NOW) == Step(Action.CHECK, NOW + 6 * HOUR)
        assert schedule.checked(order, current_certificate, window, NOW + DAY).renew_ms == order.renew_ms
        assert schedule.checked(order, current_certificate, None, NOW + DAY).renew_ms == order.renew_ms
        assert next_step(current_certificate, order, order.renew_ms) == Step(Action.ORDER, order.renew_ms)
        days.add((order.renew_ms - NOW) // DAY)
    assert days == set(range(70, 80))


def test_a_window_that_is_empty_or_after_the_expiry_cannot_prevent_renewal():
    current_certificate = certificate(100 * DAY, renewal_id="a.b")
    assert schedule.checked(Order(), current_certificate, Window(NOW + DAY, NOW + DAY), NOW).renew_ms == 0
    late_order = schedule.checked(Order(), current_certificate, Window(NOW + 200 * DAY, NOW + 201 * DAY), NOW)
    assert schedule.renewal_time(current_certificate, late_order) == NOW + 95 * DAY


@pytest.mark.parametrize(("retry_after", "expected"), [(1, MINUTE), (HOUR, HOUR), (365 * DAY, DAY)])
def test_the_interval_between_checks_is_bounded(retry_after, expected):
    assert schedule.checked(Order(), certificate(), None, NOW, retry_after).check_ms == NOW + expected


def test_an_outage_keeps_the_order_and_a_rejection_drops_it():
    order = Order(url="https://ca.example/1", key="key", challenge="a.b")
    assert schedule.postponed(order, "down", NOW) == replace(
        order, outages=1, retry_ms=NOW + 2000, error="down", cause="ca"
    )
    assert schedule.rejected(order, "dns", NOW) == Order(
        rejections=1, rejected_ms=(NOW,), retry_ms=NOW + 5000, error="dns", cause="name", challenge="a.b"
    )


@pytest.mark.parametrize("seed", range(scaled(30)))
def test_no_sequence_of_outcomes_exceeds_the_hourly_limit(seed):
    rng, now, current, order, failures = random.Random(seed), NOW, Certificate(), Order(), []
    for _ in range(200):
        now = max(now, next_step(current, order, now).at_ms)
        outcome = rng.choices(["rejected", "postponed", "succeeded"], [3, 1, 1 + seed % 3])[0]
        if outcome == "succeeded":
            current = certificate(rng.choice([MINUTE, 10 * MINUTE]), now)
            order = schedule.succeeded(order, current, now)
        else:
            order = getattr(schedule, outcome)(order, "error", now)
            failures += [now] * (outcome == "rejected")
        order = decode(Order, encode(order))
    assert min(fifth - first for first, fifth in zip(failures, failures[4:], strict=False)) >= HOUR


def test_an_unrouted_site_keeps_its_backoff_and_its_valid_certificate():
    failed_order = schedule.rejected(Order(), "dns", NOW)
    assert schedule.deletion_time(Certificate(), failed_order, NOW) == failed_order.retry_ms + DAY
    assert schedule.deletion_time(certificate(), failed_order, NOW) == NOW + 90 * DAY


def test_renewal_information_is_retried_soon_and_then_at_the_normal_interval():
    order, minutes = Order(), []
    for _ in range(6):
        order = schedule.check_failed(order, NOW)
        minutes.append((order.check_ms - NOW) // MINUTE)
    assert minutes == [1, 2, 4, 8, 360, 360]
    assert schedule.checked(order, certificate(), None, NOW).failed_checks == 0


def test_a_rejected_renewal_is_retried_before_the_expiry():
    assert (
        schedule.rejected(Order(rejections=9), "dns", NOW, expiry_ms=NOW + 4 * HOUR).retry_ms
        == NOW + 2 * HOUR
    )


def test_a_rejected_name_keeps_what_a_probe_through_a_redirecting_cdn_needs():
    order = schedule.rejected(Order(url="u", key="k", placeholder="p", challenge="t.p"), "refused", 1000)
    assert (order.url, order.key, order.placeholder, order.challenge) == ("", "k", "p", "t.p")


def test_an_outage_does_not_lengthen_the_pause_after_a_lost_account():
    after_outage = schedule.Account(failures=9, cause="ca")
    account = schedule.paused(after_outage, "accountDoesNotExist", 1000, 0, schedule.Cause.ACCOUNT)
    assert account.retry_ms == 1000 + schedule.ACCOUNT_DELAYS[0]
