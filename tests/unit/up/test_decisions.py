"""The supervisor's decisions, with simulated parts and time."""

import random

import pytest

from kvstore.up.decisions import (
    ANNOUNCER,
    HUNG_S,
    INTERRUPT,
    KILL,
    MAX_DELAY_S,
    MEMBER,
    MEMBER_WAIT_S,
    PROXY,
    SETUP,
    STALLED_S,
    START,
    START_HUNG_S,
    TERMINATE,
    Supervision,
)
from tests.support.depth import scaled

PARTS = (MEMBER, ANNOUNCER, PROXY)
READY = {"READY": "1", "STATUS": ""}
STEP_S = 0.5


def running(has_stop_delay=False):
    supervision = Supervision(PARTS, False, print, has_stop_delay)
    while actions := supervision.actions(0):
        for _, name in actions:
            supervision.heard(name, READY, 0)
    assert supervision.status(0) == "ready"
    return supervision


@pytest.mark.parametrize("seed", range(scaled(20)))
def test_any_faults_are_reported_and_repaired_and_the_member_stops_last(seed):
    rng, supervision = random.Random(seed), running()
    alive, stalled_since, failing = set(PARTS), {}, set()
    faults_end_at = 300
    for step in range(int((faults_end_at + START_HUNG_S + MAX_DELAY_S + 2) / STEP_S)):
        now, victim = step * STEP_S, rng.choice(PARTS)
        fault = rng.randrange(60) if now < faults_end_at and victim in alive else None
        if fault == 0:
            alive.remove(victim)
            supervision.exited(victim, rng.choice([-9, 1]), "", now)
        elif fault == 1:
            stalled_since.setdefault(victim, now)
        elif fault == 2:
            failing ^= {victim}
        elif now >= faults_end_at:
            failing.clear()
        for name in alive - stalled_since.keys():
            supervision.heard(name, READY | {"STATUS": "broken" * (name in failing)}, now)
        is_stalled = any(now - since >= STALLED_S for since in stalled_since.values())
        if is_stalled or failing - stalled_since.keys() or len(alive) < len(PARTS):
            assert supervision.status(now) != "ready"
        for action, name in supervision.actions(now):
            if action == START:
                assert name not in alive
                alive.add(name)
                stalled_since.pop(name, None)
            else:
                assert action == KILL and now - stalled_since[name] >= HUNG_S[name] - STEP_S
                alive.remove(name)
                supervision.exited(name, -9, "", now)
    assert supervision.status(now) == "ready" and not stalled_since
    supervision.stop("SIGTERM")
    assert supervision.actions(now) == [(TERMINATE, ANNOUNCER), (TERMINATE, PROXY)]
    for name in rng.sample([ANNOUNCER, PROXY], 2):
        assert supervision.actions(now) == []
        supervision.exited(name, 0, "", now)
    assert supervision.actions(now) == [(TERMINATE, MEMBER)]
    supervision.exited(MEMBER, -15, "", now)
    assert supervision.is_finished and supervision.exit_status == 0


def test_a_new_cluster_is_set_up_before_the_other_parts_start():
    supervision = Supervision((MEMBER, SETUP, PROXY), True, print)
    assert supervision.actions(0) + supervision.actions(20) == [(START, MEMBER)]
    supervision.heard(MEMBER, READY, 20)
    assert supervision.actions(20) == [(START, SETUP)]
    supervision.exited(SETUP, 0, "", 21)
    assert supervision.actions(21) == [(START, PROXY)]


@pytest.mark.parametrize(
    ("name", "is_new", "status"),
    [(PROXY, False, 1), (MEMBER, True, 1), (MEMBER, False, None), (ANNOUNCER, True, None)],
)
def test_only_a_part_that_the_proxy_needs_can_fail_the_start(name, is_new, status):
    supervision = Supervision(PARTS, is_new, print)
    assert len(supervision.actions(MEMBER_WAIT_S)) == 3
    supervision.exited(name, 1, "Error: no", MEMBER_WAIT_S)
    assert supervision.exit_status == status
    if status is None:
        assert supervision.parts[name].condition(MEMBER_WAIT_S) == (
            "restarting",
            "exited with status 1: Error: no",
        )


def test_neither_a_hung_part_nor_a_slow_one_can_prevent_a_stop():
    supervision = running()
    supervision.stop("SIGTERM")
    supervision.actions(0)
    supervision.heard(PROXY, READY, 9)
    assert supervision.actions(HUNG_S[ANNOUNCER]) == [(KILL, ANNOUNCER)]
    supervision.stop("SIGINT")
    assert supervision.actions(11) == [(KILL, MEMBER), (KILL, PROXY)]


def test_the_other_parts_outlast_the_stop_delay():
    supervision = running(has_stop_delay=True)
    supervision.stop("SIGTERM")
    for name in (PROXY, ANNOUNCER, MEMBER):
        assert supervision.actions(1) == [(TERMINATE, name)]
        assert supervision.actions(1) == []
        supervision.exited(name, 0, "", 1)
    assert supervision.is_finished


def test_a_second_signal_ends_the_stop_delay_and_a_third_kills():
    supervision = running(has_stop_delay=True)
    for expected in (
        {(TERMINATE, PROXY)},
        {(INTERRUPT, PROXY), (TERMINATE, ANNOUNCER)},
        {(KILL, name) for name in PARTS},
    ):
        supervision.stop("SIGTERM")
        assert set(supervision.actions(1)) == expected


def test_a_restart_that_keeps_the_ports_skips_the_stop_delay():
    supervision = running(has_stop_delay=True)
    supervision.add(PROXY)
    assert supervision.actions(1) == [(INTERRUPT, PROXY)]
    supervision = running(has_stop_delay=True)
    supervision.stop("SIGHUP")
    assert set(supervision.actions(1)) == {(INTERRUPT, PROXY), (TERMINATE, ANNOUNCER)}


def test_new_settings_stop_the_announcer_before_the_member_and_spare_the_proxy():
    supervision = Supervision([MEMBER, ANNOUNCER, PROXY], False, print)
    assert len(supervision.actions(10)) == 3
    supervision.add(MEMBER)
    supervision.add(ANNOUNCER)
    assert supervision.actions(10) == [(TERMINATE, ANNOUNCER)]
    supervision.exited(ANNOUNCER, 0, "", 10)
    assert supervision.actions(10) == [(TERMINATE, MEMBER), (START, ANNOUNCER)]
    supervision.exited(MEMBER, 0, "", 10)
    assert supervision.actions(10) == [(START, MEMBER)]
