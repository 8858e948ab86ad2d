"""Tests the simulator page's cluster without a browser."""

import json

import pytest

from tests.simulation.raft.page.world import BUGS, World, search
from tests.simulation.raft.schedule import run_schedule

SCHEDULES = 40


@pytest.fixture
def world():
    new_world = World(seed=1)
    yield new_world
    new_world.close()


def leader(state):
    leaders = [member for member in state["members"] if member["role"] == "leader"]
    return max(leaders, key=lambda member: member["term"])


def test_an_isolated_leader_is_replaced_and_its_new_entries_are_not_committed(world):
    first = leader(json.loads(world.advance(40)))
    world.act("isolate", first["id"])
    world.act("write")
    state = json.loads(world.advance(120))
    second = leader(state)
    assert second["id"] != first["id"]
    assert second["term"] > first["term"]
    old = next(member for member in state["members"] if member["id"] == first["id"])
    assert old["log"][-1][2] == "disk"
    world.act("heal")
    logs = [member["log"] for member in json.loads(world.advance(200))["members"]]
    assert all(log[:5] == logs[0][:5] for log in logs)


def test_a_run_is_replayed_from_its_seed_and_actions(world):
    world.advance(30)
    for act in (("slow", 1), ("crash", 2), ("link", 3, 4), ("write",)):
        world.act(*act)
        world.advance(60)
    replay = World(seed=1, acts=world.acts())
    expected, actual = (json.loads(each.advance(150)) for each in (world, replay))
    assert actual["members"] == expected["members"]
    assert actual["now"] == expected["now"]


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_each_seeded_bug_is_caught_and_shown(bug):
    seed = next(seed for seed in range(1, SCHEDULES) if search(bug, seed))
    world = World(seed=seed, faults=True, bug=bug)
    assert json.loads(world.advance(float("inf")))["violation"]
    world.close()
    world = World(seed=seed, faults=True)
    state = json.loads(world.advance(float("inf")))
    assert state["ended"] and not state["violation"]


def test_a_seed_gives_the_same_run_as_make_sim():
    lines = []
    run_schedule(3, lines.append)
    world = World(seed=3, faults=True)
    trace = json.loads(world.advance(float("inf")))["trace"]
    assert len(trace) > 50
    assert trace == [line for line in lines if line in set(trace)]
