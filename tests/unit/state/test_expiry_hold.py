"""Instances outlive their TTL while most hosts are silent or many are returning, and in no other case."""

from collections import defaultdict

import pytest

from kvstore.member.state import sessions
from kvstore.member.state.expiry_hold import AHEAD_S, ExpiryHold
from kvstore.member.state.lessor import Lessor

LOCK = 10**9
STEP_S = 0.05


class Fleet:
    """A leader's lessor with `size` instances per host, and one ordinary lease that is never renewed. TTLs are 2 s."""

    def __init__(self, host_count, size=5, max_s=60.0, address="10.0.0.{}"):
        self.lessor, self.now, self.size, self.address = Lessor(), 0.0, size, address
        self.left_at, self.streams, self.max_s = {}, defaultdict(int), max_s
        self.lessor.grant(LOCK, 2000)
        for host in range(host_count):
            self.connect(host)
        self.elect()

    def elect(self, *, is_inherited=False):
        while not self.lessor.promote(self.now, lambda: ExpiryHold(self.max_s, is_inherited=is_inherited)):
            pass

    def leases(self, *hosts):
        return [self.size * host + number + 1 for host in hosts for number in range(self.size)]

    def connect(self, host, ttl_ms=2000):
        self.streams[host] += 1
        for lease_id in self.leases(host):
            if not self.lessor.exists(lease_id):
                self.lessor.grant(lease_id, ttl_ms)
            self.lessor.claim(
                lease_id, sessions.new_session(self.address.format(host), self.streams[host], 0)
            )

    def kill(self, *hosts):
        for lease_id in self.leases(*hosts):
            self.lessor.begin_grace(lease_id, 500)
        self.lessor.schedule(self.now)

    def run(self, seconds, heard=()):
        for _ in range(round(seconds / STEP_S)):
            self.now = round(self.now + STEP_S, 2)
            while (due := self.lessor.next_deadline()) is not None:
                for lease_id in self.lessor.tick(self.now):
                    self.left_at[self.lessor.revoke(lease_id).id] = self.now
                if due > self.now:
                    break
            self.lessor.renew(self.leases(*heard), self.now)

    def removals(self):
        """Returns the times at which instances have left. The lock must have expired on time."""
        assert self.left_at[LOCK] == 2.0
        return {at for lease_id, at in self.left_at.items() if lease_id != LOCK}


@pytest.mark.parametrize(("host_count", "dead_count"), [(1, 1), (2, 2), (3, 2), (6, 3), (90, 45)])
def test_two_dead_hosts_or_a_minority_leave_after_the_ttl(host_count, dead_count):
    fleet = Fleet(host_count)
    fleet.run(3, heard=range(dead_count, host_count))
    assert fleet.removals() == {2.0}
    assert fleet.lessor.instance_count == 5 * (host_count - dead_count)


@pytest.mark.slow
@pytest.mark.parametrize("max_s", [0.0, 7.0, 60.0])
@pytest.mark.parametrize(("host_count", "dead_count"), [(3, 3), (5, 3), (20, 11)])
def test_mass_silence_holds_instances_up_to_the_bound(host_count, dead_count, max_s):
    fleet = Fleet(host_count, max_s=max_s)
    fleet.run(2.5, heard=range(dead_count, host_count))
    assert fleet.lessor.hold.held_count == (5 * dead_count if max_s else 0)
    fleet.run(max_s, heard=range(dead_count, host_count))
    assert fleet.removals() == {2.0 + max_s}
    assert fleet.lessor.hold.held_count == 0


def test_each_outage_gets_the_full_bound():
    fleet = Fleet(3, max_s=5.0)
    for _ in range(5):
        fleet.run(6)
        fleet.run(0.5, heard=range(3))
    assert not fleet.removals()


@pytest.mark.parametrize(("outage_s", "left_at"), [(1.1, 2.0), (3, 5.3), (20, 20 + AHEAD_S)])
def test_host_that_died_in_an_outage_leaves_soon_after_it(outage_s, left_at):
    fleet = Fleet(3)
    fleet.run(outage_s)
    fleet.run(10, heard=(1, 2))
    assert [*fleet.removals()] == [pytest.approx(left_at, abs=0.2)]
    assert fleet.lessor.instance_count == 10


def test_instance_that_renews_during_a_hold_expires_after_its_ttl():
    fleet = Fleet(3)
    fleet.run(20)
    fleet.run(4, heard=range(3))
    fleet.run(3, heard=(1, 2))
    assert fleet.removals() == {26.0}


def test_killed_announcers_are_no_mass_silence():
    fleet = Fleet(5)
    fleet.run(0.7)
    fleet.kill(*range(5))
    fleet.run(2)
    assert fleet.removals() == {1.2}


def test_hosts_with_a_long_ttl_as_well_are_late_by_their_short_one():
    fleet = Fleet(3)
    for host in range(3):
        fleet.lessor.grant(1000 + host, 600_000)
        fleet.lessor.claim(1000 + host, sessions.new_session(f"10.0.0.{host}", 1, 0))
    fleet.run(10)
    assert not fleet.removals()


def test_sessions_of_an_older_member_count_as_one_host():
    fleet = Fleet(1)
    for lease_id in fleet.leases(0):
        fleet.lessor.claim(lease_id, lease_id << 50 | 1)
    fleet.elect()
    fleet.run(3)
    assert fleet.removals() == {2.0}


@pytest.mark.slow
@pytest.mark.parametrize("address", ["10.0.0.{}", "10.0.0.1"], ids=["direct", "behind one address"])
@pytest.mark.parametrize("reconnects", [False, True])
def test_the_tail_of_a_wave_is_held(address, reconnects):
    fleet = Fleet(200, address=address)
    fleet.run(1.2, heard=range(90, 200))
    for host in range(90):
        if reconnects:
            fleet.connect(host)
        fleet.run(STEP_S, heard=[*range(host + 1), *range(90, 200)])
    assert fleet.now > 5 and not fleet.removals()


def test_one_flaky_host_delays_no_removal_by_more_than_half_a_second():
    fleet = Fleet(4, size=200)
    for _ in range(15):
        fleet.connect(0)
        fleet.run(0.2, heard=(0, 1, 2))
    assert max(fleet.removals()) <= 2.5
    fleet.kill(1)
    fleet.connect(0)  # The flaky host dies too.
    fleet.run(3, heard=[2])
    assert fleet.left_at[fleet.leases(1)[0]] <= 4.0
    assert fleet.left_at[fleet.leases(0)[0]] <= 5.5


def test_a_killed_announcer_does_not_wait_for_a_wave_of_reconnections():
    fleet = Fleet(100)
    for host in range(1, 60):
        fleet.connect(host)
    fleet.kill(0)
    fleet.run(3, heard=range(1, 100))
    assert fleet.removals() == {0.5}


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_stream_that_closes_soon_after_its_return_waits_for_the_wave(reconnects):
    """The request that returned may come from a connection that the announcer has already given up."""
    fleet = Fleet(100)
    fleet.run(1.5, heard=range(45, 100))
    if reconnects:
        fleet.connect(0)
    fleet.run(0.5, heard=range(100))
    fleet.kill(0)
    fleet.run(2, heard=range(1, 100))
    assert not fleet.removals()


def test_a_lossy_minority_does_not_keep_up_a_hold():
    fleet = Fleet(200)
    for round_number in range(10):
        alive = range(200 if round_number < 5 else 199)
        fleet.run(1.3, heard=alive[80:])
        fleet.run(0.2, heard=alive)
    assert fleet.removals() == {9.5}


def test_a_deployment_delays_no_removal():
    fleet = Fleet(2)
    for host in range(2, 52):
        fleet.connect(host)
        fleet.run(STEP_S, heard=range(1, host + 1))
    assert fleet.removals() == {2.0}


@pytest.mark.parametrize("is_inherited", [False, True])
def test_new_leader_continues_to_hold_instances_whose_streams_have_closed(is_inherited):
    fleet = Fleet(3)
    fleet.run(5)
    fleet.kill(*range(3))
    fleet.elect(is_inherited=is_inherited)
    fleet.run(70)
    assert fleet.removals() == {67.0 if is_inherited else 5.5}


@pytest.mark.parametrize("number", [0, 1, sessions.STREAM_NUMBER_MAX, 1 << 31])
def test_session_fields(number):
    first, second = (
        sessions.new_session("::1", number, bits) for bits in (0, (1 << sessions.RANDOM_BITS) - 1)
    )
    assert 0 < first < second < 1 << 63
    assert sessions.host_of(first) == sessions.host_of(second) != sessions.UNKNOWN_HOST
    assert sessions.stream_number_of(second) == min(number, sessions.STREAM_NUMBER_MAX)
