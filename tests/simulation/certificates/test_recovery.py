"""Tests the recovery from single faults, with the issuer's real intervals in virtual time."""

from dataclasses import replace

import pytest

from kvstore.services.certificates import issuer, schedule
from kvstore.services.certificates.records import Account, Certificate, Order, account_key, encode
from kvstore.services.certificates.schedule import DAY, HOUR, MINUTE, SECOND
from tests.simulation.certificates.world import HERE

pytestmark = pytest.mark.slow

SHOP, ELSEWHERE = "shop.example", "192.0.2.9"


def start(world, sites=0, proxies=2):
    for number in range(sites):
        world.route(f"site{number}.example")
    for number in range(proxies):
        world.start(number)


@pytest.mark.deep
@pytest.mark.parametrize("can_reach_itself", [True, False])
@pytest.mark.parametrize("wrong", [ELSEWHERE, ""], ids=["elsewhere", "no record"])
@pytest.mark.parametrize("wrong_s", [1, 4, 7, 70, 305, 310, 700, 3599, 3910, 86400])
def test_a_site_is_served_within_a_minute_after_dns_is_corrected(world, can_reach_itself, wrong, wrong_s):
    world.can_reach_itself = can_reach_itself
    world.route(SHOP, wrong)
    start(world)
    world.run(wrong_s * SECOND)
    assert world.unserved()
    world.dns[SHOP] = HERE
    world.run(MINUTE)
    assert not world.unserved()


def test_a_correction_during_a_restart_is_noticed(world):
    world.can_reach_itself = False
    world.route(SHOP, ELSEWHERE)
    start(world)
    world.run(20 * MINUTE)
    start(world)
    world.run(MINUTE)
    assert len(world.ca.times["failure", SHOP]) == 3
    world.dns[SHOP] = HERE
    start(world)
    world.run(MINUTE)
    assert not world.unserved()


def test_the_ca_may_see_a_correction_later_than_the_proxy(world):
    world.route(SHOP, ELSEWHERE)
    start(world)
    world.run(20 * MINUTE)
    world.dns[SHOP], world.blocked = HERE, {SHOP}
    world.run(29 * SECOND)
    assert len(world.ca.times["failure", SHOP]) == 4
    world.blocked.clear()
    world.run(31 * SECOND)
    assert not world.unserved()


@pytest.mark.parametrize("minutes", [30, 1000])
def test_changing_wrong_addresses_leave_a_validation_in_reserve(world, minutes):
    world.route(SHOP, ELSEWHERE)
    start(world)
    for minute in range(minutes):
        world.dns[SHOP] = f"198.51.100.{minute % 200}"
        world.run(MINUTE)
    world.dns[SHOP] = HERE
    world.run(MINUTE)
    assert not world.unserved()


def test_no_number_of_signs_and_requests_exceeds_the_hourly_limit(world):
    world.route(SHOP)
    world.blocked.add(SHOP)
    start(world)
    for minute in range(59):
        world.dns[SHOP] = HERE if minute % 2 else ELSEWHERE
        world.run(MINUTE)
        order = schedule.requested(world.unserved()[SHOP], world.now_ms())
        world.put(world.site(SHOP).key("orders"), encode(order))
    assert len(world.ca.times["failure", SHOP]) == 5


@pytest.mark.parametrize("fault", ["missing", "down"])
def test_an_issued_certificate_is_kept_while_it_cannot_be_downloaded(world, fault):
    world.ca.fault = "missing"
    start(world, sites=1)
    world.run(SECOND)
    world.ca.fault = fault
    world.run(20 * HOUR)
    world.ca.fault = ""
    world.run(11 * MINUTE)
    assert not world.unserved() and len(world.ca.orders) == 1


@pytest.mark.parametrize(("fault", "recovery_ms"), [("stuck", 2 * HOUR), ("internal", MINUTE)])
def test_an_order_that_the_ca_fails_is_replaced_and_not_charged_to_the_name(world, fault, recovery_ms):
    world.ca.fault = fault
    world.route(SHOP)
    start(world)
    world.run(3 * SECOND)
    assert world.unserved()[SHOP].rejections == 0
    world.ca.fault = ""
    world.run(recovery_ms)
    assert not world.unserved() and len(world.ca.orders) == 2


def test_a_renewal_succeeds_if_the_ca_fails_on_the_replaced_certificate(world):
    world.ca.fault = "replaces"
    world.route(SHOP)
    start(world)
    world.run(MINUTE)
    world.put(world.site(SHOP).key("orders"), encode(schedule.requested(Order(), world.now_ms())))
    world.run(MINUTE)
    assert len(world.ca.times["certificate", SHOP]) == 2


@pytest.mark.deep
@pytest.mark.parametrize(("fault", "max_refusals"), [("", 2 * issuer.MAX_ATTEMPTS), ("down", 2 * 65)])
def test_all_sites_share_the_backoff_of_the_account(world, fault, max_refusals):
    world.ca.fault, world.ca.limited_ms = fault, (0, world.now_ms() + HOUR)
    start(world, sites=100)
    world.run(HOUR)
    assert 0 < len(world.ca.times["refusal", ""]) <= max_refusals
    world.ca.fault = ""
    world.run(2 * MINUTE)
    assert not world.unserved()


@pytest.mark.parametrize("delay_ms", range(540, 620, 4))
def test_a_concurrent_success_does_not_cancel_a_pause(world, delay_ms):
    start(world, sites=1, proxies=1)
    world.run(MINUTE)
    world.route(SHOP)
    world.run(delay_ms)
    world.ca.limited_ms = 0, world.now_ms() + HOUR
    for name in ("a.example", "b.example"):
        world.route(name)
        world.run(MINUTE)
    assert len(world.ca.times["refusal", ""]) == 1


def test_one_proxy_with_corrected_settings_ends_the_pause(world):
    start(world, sites=1)
    world.run(MINUTE)
    for number in range(2):
        world.start(number, is_misconfigured=True)
    start(world, sites=20, proxies=0)
    world.run(HOUR)
    world.start(1)
    world.run(10 * SECOND)
    assert not world.unserved()


def test_few_orders_are_in_progress_and_the_closest_expiry_goes_first(world):
    for days in range(1, 6):
        expiry_ms = world.now_ms() + days * DAY
        world.route(name := f"urgent{9 - days}.example")
        certificate = Certificate("chain", "key", "secret", expiry_ms - 90 * DAY, expiry_ms)
        world.put(world.site(name).key("issued"), encode(certificate))
    start(world, sites=200, proxies=1)
    world.run(400)
    assert len(world.ca.orders) == len(world.records.locks) == issuer.MAX_ATTEMPTS
    assert sum(order.name.startswith("urgent") for order in world.ca.orders.values()) == 5
    world.run(2 * MINUTE)
    before = world.plans
    world.route(SHOP)
    world.run(5 * MINUTE)
    assert not world.unserved()
    assert world.plans - before < 50, "one change must not cost a pass over all sites"


def test_times_from_a_wrong_clock_and_a_lock_without_a_lease_block_nothing(world):
    site, future_ms = world.site(SHOP), world.now_ms() + 400 * DAY
    expired = Certificate("chain", "key", "secret", world.now_ms() - 90 * DAY, world.now_ms())
    world.put(site.key("issued"), encode(replace(expired, obtained_ms=future_ms)))
    world.put(site.key("orders"), encode(Order(retry_ms=future_ms, rejected_ms=(future_ms,) * 5)))
    world.put(site.key("locks"), b"")
    world.put(account_key(site.authority), encode(Account(retry_ms=future_ms)))
    world.route(SHOP)
    start(world)
    world.run(2 * MINUTE)
    assert not world.unserved()
