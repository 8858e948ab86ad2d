"""Runs the seeded schedules that check expiry holds."""

import pytest

from tests.simulation.member.holds.schedule import run, run_inherited_hold
from tests.simulation.member.holds.trouble import run_trouble
from tests.support.depth import scaled

LEADER_CHANGE_SEEDS = (10, 67)
"""In these schedules, the leader changes during a hold, and instances are replaced. The hosts return in the first, and
are dead in the second."""
REBOOT_SEEDS = (5, 11)
"""In these schedules, new announcers ask for the names of held instances."""
TROUBLE_SEEDS = (173, 14, 121, 85)
"""These schedules lose an instance if a stream that was given up counts as an exit, if longer TTLs outvote a silence,
if a new leader ends its predecessor's hold early, and if a second new leader does not learn of that hold."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({*range(1, scaled(36) + 1), *LEADER_CHANGE_SEEDS}))
def test_holds_end_and_keep_only_instances(seed):
    outcome = run(seed)
    assert not outcome.violation, f"seed {seed}: {outcome.violation}"
    assert outcome.counts["ordinary_leases"]
    if seed in LEADER_CHANGE_SEEDS:
        assert outcome.counts["leader_changes_during_holds"]
        assert outcome.counts["withdrawals_during_holds"]
        assert outcome.counts["replaced_instances"]
    if seed in REBOOT_SEEDS:
        assert outcome.counts["contested_instances"]


@pytest.mark.parametrize("seed", [1, 2])
def test_a_new_leader_keeps_an_instance_because_of_hosts_that_it_has_never_seen(seed):
    outcome = run_inherited_hold(seed)
    assert not outcome.violation
    assert (outcome.counts["replaced_instances"], outcome.counts["leader_changes_during_holds"]) == (3, 1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({*range(1, scaled(24) + 1), *TROUBLE_SEEDS}))
def test_a_store_in_trouble_deregisters_no_announcer_that_keeps_trying(seed):
    outcome = run_trouble(seed)
    assert not outcome.violation, f"seed {seed}: {outcome.violation}"
