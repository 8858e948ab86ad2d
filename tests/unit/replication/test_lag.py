"""A member is behind only if it lacks an entry that another member applied three election timeouts ago."""

from random import Random
from types import SimpleNamespace

import pytest

from kvstore.member.replication.lag import TARGETS_MAX, LagMonitor
from kvstore.pb.etcdserverpb_pb2 import KvstoreMemberBehind
from kvstore.up.report.build import build
from kvstore.up.report.facts import Facts
from raft import ConfState
from raft.progress import ProgressState
from tests.support.depth import scaled


class Members:
    """Three monitors with an election timeout of 1 s. Member 1 is the leader."""

    def __init__(self):
        self.now, self.silent, self.drivers, self.monitors = 0.0, set(), {}, {}
        for number in (1, 2, 3):
            node, machine = (
                SimpleNamespace(conf=ConfState((1, 2, 3)), progress={}),
                SimpleNamespace(applied_index=0),
            )
            driver = self.drivers[number] = SimpleNamespace(member_id=number, node=node, machine=machine)
            peers = SimpleNamespace(
                notify=lambda to, _, notice, by=number: self.monitors[to].noticed(by, notice)
            )
            self.monitors[number] = LagMonitor(driver, peers, now=lambda: self.now, election_timeout_s=1.0)

    def run(self, seconds, *applied_indexes):
        for driver, index in zip(self.drivers.values(), applied_indexes, strict=True):
            driver.machine.applied_index = index
        for _ in range(round(seconds * 4)):
            self.now += 0.25
            for number in self.monitors.keys() - self.silent:
                self.monitors[number].tick()

    def behind(self):
        """Returns, as member 2 sees it, whether each member that is behind needs a snapshot."""
        return {number: lag.needs_snapshot for number, lag in self.monitors[2].members_behind().items()}


@pytest.mark.parametrize("seed", range(scaled(20)))
def test_bursts_and_delays_below_the_limit_put_no_member_behind(seed):
    random, members, commits = Random(seed), Members(), [0] * 100
    common_delay = random.randrange(80)  # in quarters of a second
    delays = [common_delay + random.randrange(12) for _ in range(3)]
    for _ in range(400):
        commits.append(commits[-1] + random.choice((0, 1, 100_000)))
        members.run(0.25, *(commits[-1 - delay] for delay in delays))
        assert not any(monitor.is_behind for monitor in members.monitors.values())


def test_a_member_is_behind_until_it_has_caught_up():
    members = Members()
    members.run(2.5, 5, 5, 4)
    assert members.behind() == {}
    for index in range(6, 6 + 2 * TARGETS_MAX):
        members.run(2, index, index, 4)
        assert members.behind() == {3: False}
    members.run(1, index, index, index - 10)
    assert members.monitors[3].is_behind
    members.run(1, index, index, index)
    assert members.behind() == {}


def test_a_member_that_has_stopped_is_not_reported_as_behind():
    members = Members()
    members.run(5, 5, 5, 4)
    members.silent.add(3)
    members.run(4, 5, 5, 4)
    assert members.behind() == {}


def test_a_snapshot_excuses_a_member_until_it_has_caught_up():
    members = Members()
    members.drivers[1].node.progress[3] = SimpleNamespace(state=ProgressState.SNAPSHOT)
    members.run(5, 100, 100, 4)
    members.drivers[1].node.progress.clear()
    members.run(5, 200, 200, 4)
    members.run(1, 200, 200, 100)
    assert members.behind() == {3: True}
    members.run(1, 200, 200, 200)
    members.run(5, 300, 300, 200)
    assert members.behind() == {3: False}


@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_the_status_fails_unless_the_member_needs_a_snapshot(needs_snapshot):
    member = KvstoreMemberBehind(name="beta", seconds=7, needs_snapshot=needs_snapshot)
    report = build(Facts(members_behind=[member]), now_ms=0)
    (text,) = report["warnings" if needs_snapshot else "problems"]
    assert report["ok"] == needs_snapshot and text.startswith("the member beta is 7 s behind")
