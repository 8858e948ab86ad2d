"""Compares the expiry hold with the rule of 0.7.0, in seeded waves and partitions in which all hosts are healthy.

A hold that knows no replacements follows the rule of 0.7.0.
"""

from collections import Counter
from random import Random

import pytest

from kvstore.member.state import sessions
from kvstore.member.state.expiry_hold import ExpiryHold
from kvstore.member.state.lessor import Lessor
from kvstore.member.state.replacements import no_role
from tests.support.depth import scaled

STEP_S = 0.1


def simulate(placements, cuts, ttl_s, seed, *, knows_roles):
    """Returns the number of expired instances, and the number of steps for which each site had no instance.

    `placements` has (host, service, role) for each instance, and a site is a service with a role. `cuts` maps a host
    to the start and the end of its silence in seconds."""
    lessor, random = Lessor(), Random(seed)
    keys, roles, hosts, sites = {}, {}, {}, {}
    for lease_id, (host, service, role) in enumerate(placements, 1):
        keys[lease_id] = b"/kvstore/services/s%d/%d" % (service, lease_id)
        roles[keys[lease_id]] = role
        hosts.setdefault(host, []).append(lease_id)
        sites.setdefault((service, role), []).append(lease_id)

    def announce(host, stream_number):
        for lease_id in hosts[host]:
            if not lessor.exists(lease_id):
                lessor.grant(lease_id, 1000 * ttl_s)
                lessor.attach(lease_id, keys[lease_id])
            lessor.claim(lease_id, sessions.new_session(f"10.0.0.{host}", stream_number, 0))

    for host in hosts:
        announce(host, 1)
    hold = ExpiryHold(60.0, roles.get if knows_roles else no_role, is_inherited=False, missing_hosts=())
    while not lessor.promote(0.0, lambda: hold):
        pass
    renew_at = {host: random.uniform(0, ttl_s / 3) for host in hosts}
    cuts, expired_count, empty_steps = dict(cuts), 0, Counter()
    for step in range(1, round((max(end for _, end in cuts.values()) + ttl_s) / STEP_S)):
        now = step * STEP_S
        for host, lease_ids in hosts.items():
            if host in cuts and cuts[host][0] <= now:
                if cuts[host][1] <= now:
                    del cuts[host]
                    announce(host, 2)
                    renew_at[host] = now + ttl_s / 3
            elif renew_at[host] <= now:
                lessor.renew(lease_ids, now)
                renew_at[host] += ttl_s / 3
        for lease_id in lessor.tick(now):
            lessor.revoke(lease_id)
            expired_count += 1
        if expired_count:
            empty_steps.update(site for site, ids in sites.items() if not any(map(lessor.exists, ids)))
    return expired_count, empty_steps


def wave(seed):
    """Returns the arguments of simulate() for hosts that reconnect one after another, after an outage of all hosts or
    an election that leaves some hosts connected. In an outage, a group of hosts may return before the wave."""
    random = Random(seed)
    count, per_host, size = (
        random.choice((3, 5, 10, 20, 40)),
        random.randint(1, 2),
        random.choice((1, 2, 5, 40)),
    )
    placements = [(host, host // size * 2 + number, 0) for host in range(count) for number in range(per_host)]
    is_election = random.random() < 0.4
    connected_count = round(count * random.choice((0.1, 0.33, 0.66))) if is_election else 0
    ends_at = 2.0 + (0 if is_election else random.choice((0.8, 1.2, 2, 3, 6, 12)))
    early_count = round(count * random.choice((0, 0.1, 0.3)))
    delay_s, hosts_per_s = random.uniform(0, 4), random.choice((2, 5, 10, 30, 70))
    cuts = {}
    for position, host in enumerate(random.sample(range(count), count - connected_count), -early_count):
        wait_s = random.uniform(0, 0.3) if position < 0 else delay_s + position / hosts_per_s
        cuts[host] = 2.0, ends_at + wait_s
    return placements, cuts, random.choice((2, 2, 5)), seed


def partition(seed):
    """Returns the arguments of simulate() for a small fleet with several sites, of which random hosts are cut off."""
    random = Random(seed)
    count = random.choice((2, 3, 4, 5, 6, 8, 12))
    placements = [
        (host, service, random.random() < 0.15)
        for service in range(random.randint(1, 5))
        for host in random.sample(range(count), min(count, random.choice((1, 1, 2, 3, 4, count))))
    ]
    spread_s, length_s = random.choice((0, 0, 1, 10)), random.choice((1, 3, 10, 30))
    tail_s = random.choice((0.3, 2, 5))
    cut_count = random.choice((count, random.randint(1, count), random.randint(count // 2, count)))
    cuts = {
        host: (3 + random.uniform(0, spread_s), 3 + spread_s + length_s + random.uniform(0, tail_s))
        for host in random.sample(range(count), cut_count)
    }
    return placements, cuts, 2, seed


@pytest.mark.parametrize("batch", range(scaled(2)))
def test_a_wave_loses_no_more_instances_than_without_replacements(batch):
    for seed in range(40 * batch, 40 * (batch + 1)):
        before, after = (simulate(*wave(seed), knows_roles=each)[0] for each in (False, True))
        assert after <= before, f"seed {seed}"


@pytest.mark.parametrize("batch", range(scaled(2)))
def test_a_partition_leaves_no_site_empty_for_longer_than_without_replacements(batch):
    for seed in range(100 * batch, 100 * (batch + 1)):
        before, after = (simulate(*partition(seed), knows_roles=each) for each in (False, True))
        assert after[1] <= before[1], f"seed {seed}"


def test_some_partitions_shorten_a_hold():
    """Only one partition in twenty does, so a batch of the previous test may have none."""
    counts = (
        [simulate(*partition(seed), knows_roles=each)[0] for each in (False, True)] for seed in range(200)
    )
    assert any(after > before for before, after in counts)
