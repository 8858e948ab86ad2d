"""Tests how the results of its checks determine the state of an instance.

A flip is a change from ready to failed. An instance that flips too often is held: it stays failed for a hold time.
"""

from random import Random

import pytest

from kvstore.catalog.instance import State
from kvstore.services.readiness.checks.health import CheckPolicy, Health


def states_after(policy, results):
    """Records one result per second ("+" passes, "-" fails). Returns the state after each result as a letter: S for
    starting, R for ready and F for failed."""
    health = Health(policy, now=0.0)
    states = []
    for at, result in enumerate(results):
        before = health.state
        assert health.record(result == "+", float(at)) == (health.state is not before)
        states.append(health.state.name[0])
    return "".join(states)


@pytest.mark.parametrize(
    ("policy", "results", "states"),
    [
        (CheckPolicy(), "--+-+--+", "SSRRRRFR"),
        (CheckPolicy(rise=3), "+-+++", "SSSSR"),
        (CheckPolicy(fall=3), "+--+---", "RRRRRRF"),
        (CheckPolicy(rise=2, fall=1), "++-+-++", "SRFFFFR"),
    ],
)
def test_successes_and_failures_in_a_row_decide(policy, results, states):
    assert states_after(policy, results) == states


def test_first_success_makes_ready_and_records_the_time_taken():
    health = Health(CheckPolicy(fall=1), now=10.0)
    assert health.next_probe_at == 10.0
    health.record(False, 10.0)
    health.record(True, 10.5)
    assert (health.state, health.took_s, health.next_probe_at) == (State.READY, 0.5, 10.7)
    health.record(False, 12.0)
    health.record(True, 15.0)
    assert health.took_s == 3.0


def test_interval_grows_while_starting():
    health = Health(CheckPolicy(rise=2), now=0.0)
    pauses = []
    for result in (False, False, True, *20 * [False]):
        health.record(result, 1.0)
        pauses.append(round(health.next_probe_at - 1.0, 6))
    assert pauses[:4] == [0.005, 0.00625, 0.005, 0.007812]
    assert pauses[-2:] == [0.1, 0.1]


@pytest.mark.parametrize(
    ("now", "sharing_count", "pause_s"),
    [(3, 1, 0.01), (20, 1, 0.04), (600, 1, 0.1), (3, 4, 0.04), (3, 500, 0.1)],
)
def test_refused_connections_are_repeated_sooner_at_a_limited_total_rate(now, sharing_count, pause_s):
    health = Health(CheckPolicy(), now=0.0)
    for _ in range(20):
        health.record(False, now)
    health.hasten(now, sharing_count)
    assert health.next_probe_at == pytest.approx(now + pause_s)


@pytest.mark.parametrize(
    "wrong",
    [{"rise": 0}, {"fall": 0}, {"interval_s": 0.0}, {"jitter": 1.0}, {"hold_s": 0.0}],
)
def test_invalid_policies_are_refused(wrong):
    with pytest.raises(ValueError, match=r"at least 1|greater than 0|less than 1"):
        CheckPolicy(**wrong)


def flip(health, at):
    """Makes the instance ready at `at` and fail 0.1 s later. Returns the resulting hold time in seconds."""
    assert health.record(True, at)
    assert health.record(False, at + 0.1)
    if health.flap_damping_s:
        assert health.next_probe_at == pytest.approx(at + 0.1 + health.flap_damping_s)
    return health.flap_damping_s


@pytest.mark.parametrize(
    ("policy", "flips"),
    [
        (  # a long time in the failed state, before second 100, does not reset the hold
            CheckPolicy(fall=1, max_flips=2, flip_window_s=10.0, hold_s=1.0, max_hold_s=3.0),
            {1: 0, 2: 0, 3: 1, 5: 2, 8: 3, 12: 3, 100: 3},
        ),
        (CheckPolicy(fall=1, max_flips=1, flip_window_s=10.0, hold_s=1.0), {0: 0, 20: 0, 40: 0, 41: 1}),
        (CheckPolicy(fall=1, max_flips=0), dict.fromkeys(range(1, 50), 0)),
    ],
)
def test_flapping_holds_the_instance_for_growing_times(policy, flips):
    """`flips` maps the time of each flip to the expected hold time, both in seconds."""
    health = Health(policy, now=0.0)
    assert {at: flip(health, float(at)) for at in flips} == flips


def test_staying_ready_for_a_whole_window_resets_the_hold():
    health = Health(CheckPolicy(fall=1, max_flips=1, flip_window_s=10.0, hold_s=1.0), now=0.0)
    assert [flip(health, at) for at in (0.0, 1.0)] == [0.0, 1.0]
    health.record(True, 10.0)
    health.record(False, 21.0)
    assert (health.state, health.flap_damping_s) == (State.FAILED, 0.0)


def test_jitter_applies_only_to_the_regular_interval():
    health = Health(CheckPolicy(interval_s=1.0, jitter=0.1), 0.0, Random(1))
    health.record(False, 0.0)
    assert health.next_probe_at == 0.005
    pauses = []
    for _ in range(200):
        health.record(True, 5.0)
        pauses.append(health.next_probe_at - 5.0)
    assert 0.9 <= min(pauses) < 0.92
    assert 1.08 < max(pauses) <= 1.1
