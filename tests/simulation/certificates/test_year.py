"""Simulates a year in which periods of random faults alternate with periods without faults.

The CA asserts its limits (authority.py). From RECOVERY after the last fault, every name must have a valid certificate.
"""

import random
from dataclasses import replace

import pytest

from kvstore.services.certificates import issuer, reachability
from kvstore.services.certificates.records import account_key, encode
from kvstore.services.certificates.schedule import DAY, HOUR, MINUTE, SECOND
from tests.simulation.certificates.authority import FAULTS
from tests.simulation.certificates.world import HERE
from tests.support.depth import scaled

RECOVERY = 25 * HOUR
"""The longest delay, and an hour for the limit on failed validations."""


def corrupt(world, rng, site):
    future_ms = world.now_ms() + rng.choice([HOUR, 3 * DAY, 4000 * DAY])
    order, certificate = world.records.order(site).record, world.records.certificate(site).record
    writes = [
        (site.key("orders"), encode(replace(order, retry_ms=future_ms, updated_ms=future_ms))),
        (site.key("orders"), encode(replace(order, renew_ms=future_ms, check_ms=future_ms))),
        (site.key("orders"), encode(replace(order, rejected_ms=order.rejected_ms + (future_ms,) * 5))),
        (site.key("issued"), encode(replace(certificate, obtained_ms=future_ms))),
        (site.key("issued"), b"corrupt"),
        (site.key("locks"), b""),
        (account_key(site.authority), b"corrupt"),
    ]
    if account := world.records.accounts.get(site.authority):
        writes.append((account_key(site.authority), encode(replace(account.record, retry_ms=future_ms))))
    world.put(*rng.choice(writes))


def inject_fault(world, rng):
    # A new name ensures that the fault meets an order, at a random step.
    if len(world.dns) > 4:
        world.unroute(rng.choice(list(world.dns)[2:]))
    world.route(f"site{rng.getrandbits(32)}.example", rng.choice([HERE, HERE, "192.0.2.9", ""]))
    world.run(rng.randrange(700))
    name, duration_ms = rng.choice(list(world.dns)), rng.choice([SECOND, MINUTE, 20 * MINUTE, 2 * HOUR])
    match rng.choice(
        ["dns", "firewall", "ca", "ca", "limit", "account", "settings", "restart", "record", "record"]
    ):
        case "dns":
            for _ in range(rng.randrange(1, 20)):
                world.dns[name] = rng.choice([HERE, "", "192.0.2.8", "192.0.2.9"])
                world.run(rng.randrange(2 * MINUTE))
        case "firewall":
            world.blocked.add(name)
        case "ca":
            world.ca.fault = rng.choice(FAULTS)
        case "limit":
            world.ca.limited_ms = world.now_ms(), world.now_ms() + duration_ms
            world.route(f"limited{rng.randrange(2)}.example")
        case "account":
            world.ca.accounts = dict.fromkeys(world.ca.accounts, False)
        case "settings":
            world.configured = rng.choice(list(world.authorities))
            for number in world.proxies:
                world.start(number, is_misconfigured=rng.random() < 0.5)
            world.run(duration_ms)
            for number in world.proxies:
                world.start(number)
        case "restart":
            world.start(rng.choice(list(world.proxies)))
        case "record":
            corrupt(world, rng, world.site(name))
    world.run(duration_ms)
    world.ca.fault = ""


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(scaled(3)))
def test_every_name_recovers_and_no_limit_is_exceeded(world, seed, monkeypatch):
    # Idle wakeups would take nearly all the time. test_recovery.py uses the real intervals.
    monkeypatch.setattr(issuer, "MAX_SLEEP_S", 86400)
    monkeypatch.setattr(reachability, "LATER_INTERVAL_S", 3 * 3600)
    monkeypatch.setattr(reachability, "FIRST_CHECKS", 30)
    rng, end_ms = random.Random(seed), world.now_ms() + 365 * DAY
    world.can_reach_itself = seed % 2 == 0
    for number in range(1 + seed % 3):
        world.start(number)
    while world.now_ms() < end_ms:
        for _ in range(10):
            world.run(rng.choice([0, MINUTE, HOUR, 5 * DAY]))
            inject_fault(world, rng)
        world.dns = dict.fromkeys(world.dns, HERE)
        world.blocked.clear()
        world.run(RECOVERY)
        for _ in range(4 * 30):
            assert not world.unserved()
            world.run(6 * HOUR)
