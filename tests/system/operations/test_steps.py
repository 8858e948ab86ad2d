"""The seeds of `make verify-operations` repeat, and make the features meet."""

import pytest

from tests.system.operations.steps import PROXIES_MAX, RULES, RUNNING_MAX, SEEDS, STEPS, plan

WALKS = [plan(seed, STEPS) for seed in SEEDS]
ALL_STEPS = [step for walk in WALKS for step in walk]
STATES = {
    "a member is lost": lambda model: model.members & model.lost,
    "a member is slow": lambda model: model.slow,
    "a member may have no vote": lambda model: model.newcomers,
    "the store is full": lambda model: model.is_full,
    "the archive works": lambda model: model.archive_works,
    "the archive fails": lambda model: model.archive_fails,
    "a member has joined since the backup": lambda model: model.backup and model.members - model.backup.hosts,
    "a host was removed since the backup": lambda model: model.backup and model.backup.hosts - model.hosts,
}
ACTIONS_IN_STATES = {
    "a member is lost": ["join_member", "remove", "reboot", "enable_archive", "fill", "replace_secrets"],
    "a member is slow": ["join_member", "remove", "reboot", "rotate_ca", "lose"],
    "a member may have no vote": ["remove", "reboot"],
    "the store is full": ["remove", "reboot", "back_up", "recover", "restore_snapshot"],
    "the archive works": ["join_member", "rotate_ca", "recover", "replace_secrets"],
    "the archive fails": ["join_member", "reboot"],
    "a member has joined since the backup": ["restore_snapshot"],
    "a host was removed since the backup": ["restore_snapshot"],
}


def test_a_seed_repeats_and_a_shorter_walk_is_its_beginning():
    assert plan(SEEDS[0], 5) == WALKS[0][:5] != WALKS[1][:5]


def test_every_action_occurs():
    assert {step.action for step in ALL_STEPS} == {rule.__name__ for rule in RULES}


def test_few_hosts_run_at_a_time():
    assert max(len(step.after.running) for step in ALL_STEPS) == RUNNING_MAX
    assert max(len(step.after.proxies - step.after.lost) for step in ALL_STEPS) == PROXIES_MAX


@pytest.mark.parametrize("state", STATES)
def test_actions_meet_lasting_states(state):
    taken = {step.action for step in ALL_STEPS if STATES[state](step.before)}
    assert set(ACTIONS_IN_STATES[state]) - taken == set()


def test_a_host_is_removed_while_the_rest_of_the_quorum_is_slow():
    removals = [step for step in ALL_STEPS if step.action == "remove"]
    assert any(step.before.slow - step.hosts and not step.after.slow for step in removals)
    assert any(step.hosts <= step.after.hosts for step in removals)


@pytest.mark.parametrize(("save", "load"), [("export_keys", "import_keys"), ("back_up", "restore_snapshot")])
@pytest.mark.parametrize("change", ["rotate_ca", "join_member", "remove"])
def test_saved_data_is_loaded_after_a_change(save, change, load):
    def occurs(walk):
        since_save = set()
        for step in walk:
            if step.action == load and change in since_save:
                return True
            since_save = set() if step.action == save else since_save | {step.action}
        return False

    assert any(map(occurs, WALKS))
