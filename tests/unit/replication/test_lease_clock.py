"""The lease clock, by which leases expire, stops while renewals cannot be accepted. Clients cannot stop it forever.

There are two kinds of trouble: in a stall the member cannot work at all, and in a delay it handles requests late.
"""

import math
import struct
from random import Random
from types import SimpleNamespace

import pytest

from kvstore.member.peers.messages import PeerMessage
from kvstore.member.replication.lease_clock import BUDGET_PER_S, BUDGET_S, RECOVERY_S, STOP_MAX_S, LeaseClock
from raft import ConfState

TICK_S = 0.1
UNNOTICED_S = 0.45
"""The longest time, in seconds, that the clock may keep running after trouble begins."""


class Harness:
    """The lease clock of member 1 of three, which has leases and has been the leader for 5 s."""

    def __init__(self):
        self.now = 100.0
        self.hears_quorum = True
        self.notices = []
        self.driver = SimpleNamespace(
            member_id=1,
            leader_id=1,
            is_leader=True,
            unapplied=0,
            heard_at={},
            node=SimpleNamespace(conf=ConfState(voters=(1, 2, 3))),
            machine=SimpleNamespace(applied_index=1, lessor=["a lease"]),
        )
        peers = SimpleNamespace(notify=lambda *notice: self.notices.append(notice))
        self.clock = LeaseClock(self.driver, peers, now=lambda: self.now, interval_s=TICK_S)
        self.run(5.0)

    def run(self, seconds, before_tick=lambda: None, late_s=0.0):
        """Lets real time pass, and returns how far the lease clock has advanced."""
        began = self.clock.now()
        for _ in range(round(seconds / (TICK_S + late_s))):
            before = self.clock.now()
            self.now += TICK_S + late_s
            if self.hears_quorum:
                self.driver.heard_at[2] = self.now
            before_tick()
            self.clock.tick(late_s)
            assert -1e-9 <= self.clock.now() - before <= TICK_S + late_s + 1e-9
        return self.clock.now() - began

    # Each of these methods causes one kind of trouble for `seconds`, and returns how far the lease clock has
    # advanced.

    def full_write_buffer(self, seconds):
        self.driver.unapplied = 1
        advanced_s = self.run(seconds)
        self.driver.unapplied = 0
        return advanced_s

    def lost_quorum(self, seconds):
        self.hears_quorum = False
        advanced_s = self.run(seconds)
        self.hears_quorum = True
        return advanced_s

    def paused_process(self, seconds):
        return self.run(seconds, late_s=seconds - TICK_S)

    def slow_request(self, seconds):
        wait = self.clock.begin_wait()
        advanced_s = self.run(seconds)
        self.clock.end_wait(wait)
        return advanced_s

    def logins_on_a_follower(self, seconds):
        return self.run(seconds, lambda: self.clock.noticed(2, struct.pack(">f", RECOVERY_S)))


STALLS = [Harness.full_write_buffer, Harness.lost_quorum, Harness.paused_process]
DELAYS = [Harness.slow_request, Harness.logins_on_a_follower]


@pytest.fixture
def harness():
    return Harness()


def test_clock_keeps_real_time_on_a_busy_leader(harness):
    def work():
        harness.driver.unapplied = 1
        harness.driver.machine.applied_index += 1
        harness.clock.end_wait(waits.pop())
        waits.append(harness.clock.begin_wait())
        harness.clock.report_delay(0.15)

    waits = [harness.clock.begin_wait()]
    assert harness.run(60.0, work) == pytest.approx(60.0)


@pytest.mark.parametrize("trouble, seconds", [*((s, 200.0) for s in STALLS), *((d, 100.0) for d in DELAYS)])
def test_clock_stops_during_trouble_and_resumes_after_it(harness, trouble, seconds):
    assert trouble(harness, seconds) < UNNOTICED_S
    harness.run(RECOVERY_S + TICK_S)
    assert harness.run(10.0) == pytest.approx(10.0)


@pytest.mark.parametrize("trouble", STALLS)
def test_clients_get_time_to_reconnect_after_a_stall(harness, trouble):
    trouble(harness, 5.0)
    assert harness.run(RECOVERY_S - TICK_S) == pytest.approx(0.0)


@pytest.mark.parametrize("leaderless_s, stop_s", [(0.1, 0.0), (5.0, RECOVERY_S)])
def test_clients_get_time_to_reconnect_after_a_slow_election(harness, leaderless_s, stop_s):
    harness.driver.is_leader, harness.driver.leader_id = False, 0
    harness.run(leaderless_s)
    harness.driver.is_leader, harness.driver.leader_id = True, 1
    assert harness.run(5.0) == pytest.approx(5.0 - stop_s, abs=1.5 * TICK_S)


@pytest.mark.parametrize("trouble", DELAYS)
def test_endless_delays_only_slow_the_clock_down(harness, trouble):
    trouble(harness, BUDGET_S / (1 - BUDGET_PER_S))
    assert trouble(harness, 100.0) == pytest.approx(100.0 * (1 - BUDGET_PER_S), abs=1.0)


@pytest.mark.parametrize("seed", range(10))
def test_no_mix_of_troubles_stops_the_clock_forever(harness, seed):
    """The delays never end, and stalls alternate with them."""
    random = Random(seed)
    stalls = random.sample(STALLS, random.randint(1, len(STALLS)))
    harness.clock.begin_wait()
    advanced_s = 0.0
    while advanced_s < 2.0:
        advanced_s += random.choice(stalls)(harness, random.uniform(0.3, 3.0)) + harness.run(0.3)
        assert harness.now < 500.0


def test_late_ticks_do_not_stop_the_clock_forever(harness):
    assert harness.run(300.0, late_s=0.4) > 10.0


def test_follower_reports_a_slow_request_to_the_leader(harness):
    harness.driver.is_leader, harness.driver.leader_id = False, 2
    harness.slow_request(0.1)
    assert harness.notices == []
    harness.slow_request(3.0)
    assert harness.notices[-1] == (2, PeerMessage.RENEWALS_DELAYED, struct.pack(">f", RECOVERY_S))


def test_paused_follower_knows_that_it_is_slow_before_its_next_tick(harness):
    """After a pause, the member may notice closed client connections before the tick runs."""
    harness.driver.is_leader, harness.driver.leader_id = False, 2
    assert not harness.clock.is_member_slow
    harness.now += 0.7
    assert harness.clock.is_member_slow
    harness.clock.tick(0.6)
    assert harness.clock.is_member_slow
    harness.run(0.7)
    assert not harness.clock.is_member_slow


def test_starved_follower_without_lease_requests_reports_nothing(harness):
    harness.driver.is_leader, harness.driver.leader_id = False, 2
    harness.clock.note_request()
    harness.run(TICK_S)
    harness.run(30.0, late_s=0.9)
    harness.run(RECOVERY_S + TICK_S)
    harness.clock.note_request()  # it arrives after the member has recovered
    harness.run(1.0)
    assert harness.notices == []


@pytest.mark.parametrize("order", ["request pause tick", "pause request tick", "pause tick request"])
def test_starved_follower_reports_a_pause_that_has_delayed_requests_once(harness, order):
    """After a pause, the event loop may run either the timers or the reads of sockets first."""
    harness.driver.is_leader, harness.driver.leader_id = False, 2
    for step in order.split():
        if step == "pause":
            harness.now += 0.5 + TICK_S
        elif step == "tick":
            harness.clock.tick(0.5)
        else:
            for _ in range(3):
                harness.clock.note_request()
    assert harness.notices == [(2, PeerMessage.RENEWALS_DELAYED, struct.pack(">f", 0.5))]
    harness.run(5.0)
    assert len(harness.notices) == 1


@pytest.mark.parametrize(
    "payload, stop_s",
    [
        (b"", 0.0),
        (struct.pack(">f", math.nan), 0.0),
        (struct.pack(">f", -1.0), 0.0),
        (struct.pack(">f", math.inf), STOP_MAX_S),
    ],
)
def test_invalid_report_is_ignored_or_limited(harness, payload, stop_s):
    harness.clock.noticed(2, payload)
    assert harness.run(20.0) == pytest.approx(20.0 - stop_s, abs=1.5 * TICK_S)
