"""Each check accepts a cluster that works, and detects the fault that it is meant for."""

from dataclasses import replace

import pytest

from tests.system.operations import checks
from tests.system.operations.checks import (
    Listed,
    LostWrite,
    Outage,
    Probe,
    TwoClusters,
    WrongResult,
    WrongStatus,
)
from tests.system.operations.cluster import eventually
from tests.system.operations.model import Model

HEALTHY = Model(voters=frozenset({1, 2, 3}))
ONE_LOST = replace(HEALTHY, lost=frozenset({3}))
NO_QUORUM = replace(HEALTHY, lost=frozenset({2, 3}))
FULL = replace(HEALTHY, is_full=True)
ARCHIVING = replace(HEALTHY, archives=True)
ARCHIVE_FAILS = replace(ARCHIVING, storage_fails=True)
KEYS = frozenset({"earlier", "key1", "key2", "key3"})
OK, ABSENT = Listed("member", "ok"), Listed("member", "absent")


def probes(**changes_of_first):
    """Returns the probes of three working members, with changes to that of host 1."""
    members = dict.fromkeys((1, 2, 3), False)
    found = {
        host: Probe(f"key{host}", KEYS, is_learner=False, listed_members=members, serves_site=True)
        for host in members
    }
    return found | {1: replace(found[1], **changes_of_first)}


def test_a_member_that_misses_the_writes_of_others_is_a_second_cluster():
    checks.one_cluster(probes())
    with pytest.raises(TwoClusters, match="host2 has acknowledged key2, which host1 does not have"):
        checks.one_cluster(probes(keys=frozenset({"earlier", "key1"})))


def test_a_missing_key_is_a_lost_write():
    checks.no_lost_write(probes(), KEYS)
    with pytest.raises(LostWrite, match="host1 lacks 1 keys, from earlier"):
        checks.no_lost_write(probes(keys=KEYS - {"earlier"}), KEYS)


@pytest.mark.parametrize(
    ("check", "changes", "violation"),
    [
        (checks.things_work, {"written": ""}, Outage),
        (checks.things_work, {"keys": None}, Outage),
        (checks.things_work, {"serves_site": False}, Outage),
        (checks.members_are_as_commanded, {"listed_members": {1: False, 2: False}}, WrongResult),
        (checks.members_are_as_commanded, {"listed_members": {1: False, 2: False, 3: True}}, WrongResult),
        (checks.archive_is_as_commanded, {"archive_delay_s": 0.0}, WrongResult),
    ],
)
def test_a_cluster_that_differs_from_the_model_is_detected(check, changes, violation):
    check(HEALTHY, probes())
    with pytest.raises(violation):
        check(HEALTHY, probes(**changes))


def test_a_learner_that_is_listed_as_a_voter_is_detected():
    model = Model(voters=frozenset({2, 3}), newcomers=frozenset({1}))
    checks.members_are_as_commanded(model, probes())
    with pytest.raises(WrongResult, match="shows host1 as a voter"):
        checks.members_are_as_commanded(model, probes(is_learner=True))


def test_an_archive_that_is_behind_is_detected():
    current = {host: replace(probe, archive_delay_s=0.0) for host, probe in probes().items()}
    checks.archive_is_as_commanded(ARCHIVING, current)
    with pytest.raises(WrongResult, match="60 s behind"):
        checks.archive_is_as_commanded(ARCHIVING, current | {1: Probe(archive_delay_s=60.0)})


def test_a_removed_host_that_is_still_listed_is_detected():
    checks.hosts_are_as_commanded(HEALTHY, {1: OK, 2: OK, 3: OK})
    with pytest.raises(WrongResult):
        checks.hosts_are_as_commanded(HEALTHY.without(frozenset({3})), {1: OK, 2: OK, 3: OK})


@pytest.mark.parametrize(("model", "right", "wrong"), [(HEALTHY, OK, ABSENT), (ONE_LOST, ABSENT, OK)])
def test_a_wrong_condition_is_detected(model, right, wrong):
    checks.conditions_are_true(model, {1: OK, 2: OK, 3: right})
    with pytest.raises(WrongStatus, match="host3"):
        checks.conditions_are_true(model, {1: OK, 2: OK, 3: wrong})


def test_a_failing_archive_must_show_in_the_host_list():
    with pytest.raises(WrongStatus, match="archive fails"):
        checks.conditions_are_true(ARCHIVE_FAILS, {1: OK, 2: OK, 3: OK})


@pytest.mark.parametrize(
    ("model", "exit_status"), [(HEALTHY, 0), (ONE_LOST, 0), (NO_QUORUM, 1), (FULL, 1), (ARCHIVE_FAILS, 1)]
)
def test_a_wrong_exit_status_is_detected(model, exit_status):
    checks.status_is_true(model, 1, exit_status, "")
    with pytest.raises(WrongStatus):
        checks.status_is_true(model, 1, 1 - exit_status, "")


def test_the_status_may_fail_only_for_the_lag_of_a_slow_member():
    one_slow = replace(HEALTHY, slow=frozenset({2}))
    lag = "problem: the member host2 is 70 s behind the others; check its disk\n"
    checks.status_is_true(one_slow, 1, 1, lag)
    for output in ("", lag.replace("host2", "host3"), lag + "problem: the proxy is stopped\n"):
        with pytest.raises(WrongStatus):
            checks.status_is_true(one_slow, 1, 1, output)
    with pytest.raises(WrongStatus):
        checks.status_is_true(HEALTHY, 1, 1, lag)


@pytest.mark.parametrize("violation", [TwoClusters, LostWrite])
def test_waiting_does_not_excuse_a_second_cluster_or_a_lost_write(violation):
    pending = [violation("for a moment")]

    def check():
        if pending:
            raise pending.pop()

    with pytest.raises(violation):
        eventually(check)
