"""Tests the gate at which calls wait until a new member has the cluster's data, and the events that open it."""

from types import SimpleNamespace

from kvstore import errors
from kvstore.member.api.data_gate import LIVENESS_PROBE, STATUS, DataGate

RANGE = "/etcdserverpb.KV/Range"


class NewMember:
    """A member without data, with one waiting Range and one waiting Status. The election timeout is 1 s."""

    def __init__(self, leader_id, voters=(1, 2, 3)):
        self.now, self.last_batch, self.reads, self.outcomes, self.opened = 0.0, (0, 0), [], [], []
        machine = SimpleNamespace(last_batch=lambda origin: self.last_batch)
        self.driver = SimpleNamespace(
            machine=machine,
            node=SimpleNamespace(conf=SimpleNamespace(voters=voters)),
            member_id=1,
            incarnation=3,
            leader_id=leader_id,
            on_turn=[],
            read=self.reads.append,
        )
        self.gate = DataGate(self.driver, lambda: self.now, 1.0, lambda: self.opened.append(True))
        for path in (RANGE, STATUS):
            self.gate.wait(path, lambda problem, path=path: self.outcomes.append((path, problem)))

    def run_until(self, now):
        self.now = now
        for hook in self.driver.on_turn:
            hook()


def test_while_a_member_catches_up_only_the_liveness_probe_passes():
    member = NewMember(leader_id=2)
    member.run_until(6.0)
    assert [member.gate.holds(path) for path in (RANGE, STATUS, LIVENESS_PROBE)] == [True, True, False]
    assert member.outcomes == []
    for done in member.reads:
        done(errors.RequestTimeout())
    assert [type(problem) for _, problem in member.outcomes] == [errors.NoDataYet] * 2
    assert not member.opened


def test_status_passes_after_an_election_timeout_without_a_leader():
    member = NewMember(leader_id=0)
    member.run_until(0.9)
    assert member.outcomes == []
    member.run_until(1.1)
    assert member.outcomes == [(STATUS, None)]
    assert member.gate.holds(RANGE)


def test_a_write_of_this_member_in_the_replayed_log_opens_the_gate_without_a_quorum():
    member = NewMember(leader_id=0)
    member.last_batch = (2, 1)
    member.run_until(0.1)
    for done in member.reads:
        done(errors.NoLeader())
    assert member.outcomes == [(RANGE, None), (STATUS, None)]
    assert (member.opened, member.driver.on_turn) == ([True], [])


def test_a_sole_voter_serves_nothing_from_the_database_of_an_earlier_start():
    member = NewMember(leader_id=1, voters=(1,))
    member.last_batch = (2, 1)
    member.run_until(0.1)
    assert member.outcomes == []
    member.last_batch = (3, 1)
    member.run_until(0.2)
    assert member.outcomes == [(RANGE, None), (STATUS, None)]
