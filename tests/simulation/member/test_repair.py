"""A short run of the repair simulation, and a check that it detects seeded bugs."""

import pytest

from kvstore.member.replication import repair, state_comparison
from kvstore.member.server.startup import one_time
from tests.simulation.member.repair import RepairingMember, run
from tests.support.depth import scaled


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(1, scaled(3) + 1), 93, 297])
def test_repair_loses_no_write_and_no_quorum(seed):
    run(seed)


def restart_forces_a_new_cluster(patch):
    patch(one_time, "without_one_time_actions", lambda config, environment: config)


def learners_are_witnesses(patch):
    judge = state_comparison.judge
    patch(state_comparison, "judge", lambda states, voters, copies: judge(states, states.keys(), copies))


def unconfirmed_copies_are_witnesses(patch):
    judge = state_comparison.judge
    patch(state_comparison, "judge", lambda states, voters, copies: judge(states, voters))


def all_outliers_are_replaced_together(patch):
    replace_one = state_comparison.StateComparison._replace_one

    def replace_all(self, verdict, index):
        for outlier in verdict.outliers:
            replace_one(self, verdict._replace(outliers=[outlier]), index)

    patch(state_comparison.StateComparison, "_replace_one", replace_all)


def only_one_source_is_asked_and_never_told(patch):
    async def say_nothing(self, member):
        pass

    patch(repair._Repair, "_sources", lambda self, members: members[:1])
    patch(RepairingMember, "report_bad_copy", say_nothing)


@pytest.mark.deep
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "bug",
    [
        restart_forces_a_new_cluster,
        learners_are_witnesses,
        unconfirmed_copies_are_witnesses,
        all_outliers_are_replaced_together,
        only_one_source_is_asked_and_never_told,
    ],
)
def test_the_simulation_notices_a_seeded_bug(bug, monkeypatch):
    bug(monkeypatch.setattr)
    with pytest.raises(AssertionError) as caught:
        for seed in range(1, 301):
            run(seed)
    print(f"{bug.__name__}: seed {seed}: {str(caught.value)[:100]}")
