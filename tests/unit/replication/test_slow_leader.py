"""Tests when a slow leader transfers leadership, and the delays that members measure and exchange."""

import itertools
import math
import os
import struct
import subprocess
import sys
from types import SimpleNamespace

import pytest

from kvstore.member.replication.member_delays import LAG_SAMPLES, PING_SAMPLES, MemberDelays
from kvstore.member.replication.slow_leader import PAUSE_S, REMEMBERED_S, SLOW_INTERVALS, SlowLeader
from kvstore.member.server.process.thread_times import thread_times
from kvstore.shared.meters import DISK_SECONDS, Histogram, PeerMeter
from raft import ConfState

SLOW_S, QUICK_S = 0.050, 0.002
TICK_S = 0.125


class Peers:
    """Two peers that respond synchronously. Each ping advances `clock` by the peer's `round_trip_s`."""

    def __init__(self):
        self.peer_ids = [2, 3]
        self.clock = 0.0
        self.round_trip_s = {2: QUICK_S, 3: QUICK_S}
        self.responses = {2: struct.pack(">f", 2 * QUICK_S), 3: struct.pack(">f", QUICK_S)}
        self.pings = 0
        self.responds = True
        self.problem = None
        self.meters = {2: PeerMeter(), 3: PeerMeter()}

    def meter(self, node_id):
        return self.meters[node_id]

    def request(self, to_id, kind, payload, timeout_s, done):
        self.clock += self.round_trip_s[to_id]
        self.pings += 1
        if self.responds:
            done(None, self.problem) if self.problem else done(self.responses[to_id], None)


class Member:
    """Member 1 of three, which leads."""

    def __init__(self, *, enabled=True):
        self.transfers = []
        self.now = 0.0
        self.sync_seconds = Histogram(DISK_SECONDS)
        self.peers = Peers()
        self.node = SimpleNamespace(
            conf=ConfState(voters=(1, 2, 3)),
            commit=5_000,
            matches=lambda: [(2, 5_000), (3, 5_000)],
        )
        self.driver = SimpleNamespace(
            member_id=1,
            is_leader=True,
            submitted_to=7,
            persisted_to=7,
            node=self.node,
            transfer_leadership=self.transfers.append,
        )
        self.ran_s = self.waited_s = 0.0
        clocks = lambda: self.peers.clock, lambda: (self.ran_s, self.waited_s)
        self.delays = MemberDelays(self.driver, self.peers, self.sync_seconds, *clocks)
        self.slow_leader = SlowLeader(self.driver, self.delays, enabled=enabled)

    def run(self, seconds, *, sync_s=QUICK_S, late_s=0.0, ran_s=0.005, waited_s=0.001):
        """Ticks for `seconds`. The keyword arguments are per tick, and `sync_s` is None if nothing is written."""
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            if sync_s is not None:
                self.sync_seconds.observe(sync_s)
            self.ran_s, self.waited_s = self.ran_s + ran_s, self.waited_s + waited_s
            self.slow_leader.tick(self.now, late_s)


@pytest.fixture
def member():
    member = Member()
    member.run(PAUSE_S + 1)
    assert member.transfers == []
    return member


@pytest.mark.parametrize("slow", [{"sync_s": SLOW_S}, {"waited_s": 0.080}])
def test_a_slow_leader_hands_over_to_the_quickest_member(member, slow):
    member.run((SLOW_INTERVALS - 1) * TICK_S, **slow)
    assert member.transfers == []
    member.run(TICK_S, **slow)
    assert member.transfers == [3]
    member.run(PAUSE_S - TICK_S, **slow)
    assert member.transfers == [3]
    member.run(TICK_S, **slow)
    assert len(member.transfers) == member.slow_leader.transfers == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "phases",
    [
        [((SLOW_INTERVALS - 1) * TICK_S, {"sync_s": SLOW_S}), (SLOW_INTERVALS * TICK_S, {})],
        [(TICK_S, {"sync_s": SLOW_S}), (5, {"sync_s": None})],
        [(2 * PAUSE_S, {"sync_s": 1.5 * QUICK_S})],
        [(2 * PAUSE_S, {"ran_s": 0.060, "waited_s": 0.060})],  # fully uses a limit of half a core
        [(1, {"late_s": SLOW_S}), (3, {})],  # a burst of calls
        [(PAUSE_S, {"late_s": SLOW_S, "ran_s": TICK_S})],  # long steps, as in a sorted range of large values
    ],
)
def test_brief_delays_small_differences_and_load_cause_no_transfer(member, phases):
    for seconds, delays in 20 * phases:
        member.run(seconds, **delays)
    assert member.transfers == []


def test_an_event_loop_that_stays_late_hands_over(member):
    member.run((LAG_SAMPLES // 2 + SLOW_INTERVALS) * TICK_S, late_s=SLOW_S)
    assert member.transfers == [3]


def test_an_event_loop_that_is_busy_on_a_slow_cpu_causes_a_transfer(member):
    member.delays._clock = itertools.count(step=0.001).__next__  # any work takes a millisecond
    member.run((LAG_SAMPLES // 2 + SLOW_INTERVALS) * TICK_S, late_s=SLOW_S, ran_s=TICK_S)
    assert member.transfers == [3]


def test_members_that_stop_responding_do_not_count_as_fast(member):
    """The disks of those members may hang too, so the leader keeps its role."""
    member.peers.responds = False
    member.run(PAUSE_S, sync_s=SLOW_S)
    assert member.transfers == []


def test_only_a_voter_with_writes_pings_at_each_tick(member):
    def pings(**options):
        before = member.peers.pings
        member.run(10, **options)
        return member.peers.pings - before

    assert (pings(), pings(sync_s=None)) == (160, 40)
    member.node.conf = ConfState(voters=(2, 3), learners=(1,))
    assert pings() == 40


@pytest.mark.skipif(
    not os.path.exists("/proc/thread-self/schedstat"),
    reason="this system does not count waits for a processor",
)
def test_the_wait_behind_another_process_is_counted():
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as other:
        try:
            ran_s, waited_s = thread_times()
            while thread_times()[0] < ran_s + 0.1:
                pass
            assert thread_times()[1] > waited_s + 0.02
        finally:
            other.kill()
            os.sched_setaffinity(0, cores)


def test_a_leader_with_a_slow_network_hands_over(member):
    """While only one of its two links is slow, the leader still reaches a quorum quickly."""
    member.peers.round_trip_s[2] = SLOW_S
    member.run(10)
    assert member.transfers == []
    member.peers.round_trip_s[3] = SLOW_S
    member.run((SLOW_INTERVALS + PING_SAMPLES) * TICK_S)
    assert member.transfers == [3]


def test_a_busy_leader_does_not_blame_the_network(member):
    member.peers.round_trip_s = {2: SLOW_S, 3: SLOW_S}
    member.delays._scheduled_s = lambda: (member.peers.clock, 0.0)  # busy for as long as the pings take
    member.run(10)
    assert member.transfers == []


def test_a_disk_that_hangs_counts_as_slow_before_its_write_completes(member):
    member.driver.submitted_to += 1
    for _ in range(2 * SLOW_INTERVALS):
        member.now += TICK_S
        member.slow_leader.tick(member.now, 0.0)
    assert member.transfers == [3]


def test_writes_that_began_just_before_each_tick_are_not_a_slow_disk(member):
    """The previous write was reported between two ticks, or a tick saw no pending write at all."""
    for _ in range(5 * SLOW_INTERVALS):
        for pending in (0, 1):
            member.driver.persisted_to = member.driver.submitted_to
            member.driver.submitted_to += pending
            member.run(TICK_S)
            assert member.delays.own.disk == pytest.approx(QUICK_S)


def test_a_write_whose_report_waits_for_a_busy_event_loop_is_not_a_slow_disk(member):
    member.driver.submitted_to += 1
    member.run(TICK_S)
    for _ in range(2 * SLOW_INTERVALS):
        member.run(TICK_S, late_s=TICK_S)
    assert member.transfers == []


def test_only_members_that_can_take_over_are_chosen(member):
    """Member 2 is behind, member 3 is a learner, and member 4 has not reported its delay."""
    member.node.matches = lambda: [(2, 0), (3, 5_000), (4, 5_000)]
    member.node.conf = ConfState(voters=(1, 2, 4), learners=(3,))
    member.run(20, sync_s=SLOW_S)
    assert member.transfers == []


def seconds_avoided_as_leader(member):
    """Slows the leader down until it transfers leadership. Returns the seconds for which it keeps reporting the
    delay that it had as the leader, so that it is not chosen again.
    """
    transfers = len(member.transfers)
    while len(member.transfers) == transfers:
        member.run(TICK_S, sync_s=SLOW_S)
    member.driver.is_leader, began = False, member.now
    while struct.unpack(">f", member.delays.response())[0] > SLOW_S:
        member.run(1)
    member.driver.is_leader = True
    return member.now - began


def test_the_time_for_which_a_former_leader_is_avoided_doubles_until_it_leads_without_delay(member):
    """A follower may be fast only because it has less work."""
    periods = [seconds_avoided_as_leader(member) for _ in range(8)]
    assert periods == pytest.approx([15, 30, 60, 120, 240, 480, 600, 600], abs=1.5)
    member.run(PAUSE_S + 1)
    assert seconds_avoided_as_leader(member) == pytest.approx(REMEMBERED_S, abs=1.5)


def test_a_disk_without_writes_reports_its_last_measurement(member):
    member.run(TICK_S, sync_s=SLOW_S)
    member.run(5, sync_s=None)
    assert struct.unpack(">f", member.delays.response())[0] > SLOW_S


def test_the_flag_disables_transfers():
    member = Member(enabled=False)
    member.run(60, sync_s=SLOW_S)
    assert member.transfers == []
    assert member.delays.own.disk == pytest.approx(SLOW_S)


def test_a_member_that_does_not_answer_is_unknown(member):
    """The delay is also unknown for members of older versions, which send an empty response."""
    member.peers.problem = ConnectionError()
    member.delays.tick(member.now + 1, 0.0)
    assert member.delays.others == {}
    member.delays.tick(member.now + 2, 0.0)
    assert member.delays.own.total == math.inf
    assert member.slow_leader.successor(math.inf, {2: QUICK_S}) is None
