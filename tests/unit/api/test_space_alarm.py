"""Tests when a member raises and disarms (clears) its NOSPACE alarm."""

from types import SimpleNamespace

import pytest

from kvstore.errors import NoLeader
from kvstore.member.api.space_alarm import SpaceAlarm
from kvstore.member.commands import Kind
from kvstore.member.state.storage.space import Space
from kvstore.pb.etcdserverpb_pb2 import AlarmMember, AlarmRequest, AlarmType
from kvstore.pb.internal_pb2 import AuthorizedCommand

OWN_ID = 5


class Member:
    """The part of a member that the alarm uses. apply() applies the proposed requests."""

    def __init__(self, *, auto_disarm=True):
        self.used = 0
        self.now = 100.0
        self.proposed = []
        self.driver = SimpleNamespace(member_id=OWN_ID, is_leader=False, enqueue=self._propose)
        self.machine = SimpleNamespace(
            space=Space(1000, 10**9, lambda: self.used),
            alarms=[],
            cluster=SimpleNamespace(members={OWN_ID: None, 6: None}),
        )
        self.alarm = SpaceAlarm(self.driver, self.machine, auto_disarm=auto_disarm)

    def _propose(self, kind, payload, done, author=b""):
        assert kind == Kind.AUTHORIZED
        command = AuthorizedCommand.FromString(payload)
        assert command.member and command.kind == Kind.ALARM
        self.proposed.append((AlarmRequest.FromString(command.payload), done))

    def tick(self, times=1):
        for _ in range(times):
            self.now += 0.1
            self.alarm.tick(self.now)
        return [request for request, _ in self.proposed]

    def apply(self):
        for request, done in self.proposed:
            alarm = AlarmMember(memberID=request.memberID, alarm=request.alarm)
            if request.action == AlarmRequest.ACTIVATE:
                self.machine.alarms.append(alarm)
            else:
                self.machine.alarms.remove(alarm)
            done((1, b""))
        self.proposed = []


def test_raised_once_and_again_only_after_a_failure():
    member = Member()
    assert member.tick(5) == []
    member.used = 1000
    (request,) = member.tick(5)
    assert (request.action, request.memberID, request.alarm) == (
        AlarmRequest.ACTIVATE,
        OWN_ID,
        AlarmType.NOSPACE,
    )
    member.proposed.pop()[1](NoLeader())
    assert len(member.tick(5)) == 1
    member.apply()
    assert member.tick(5) == []


@pytest.mark.parametrize("auto_disarm", [False, True])
def test_disarmed_when_there_has_been_space_for_a_second(auto_disarm):
    member = Member(auto_disarm=auto_disarm)
    member.used = 1000
    member.tick()
    member.apply()
    member.used = 899
    assert member.tick(8) == []
    member.used = 901  # just above the threshold for disarming, 90% of the quota
    assert member.tick(30) == []
    member.used = 899
    assert member.tick(8) == []
    actions = [(request.action, request.memberID) for request in member.tick(5)]
    assert actions == [(AlarmRequest.DEACTIVATE, OWN_ID)] * auto_disarm
    member.apply()
    assert member.tick(30) == []


def test_leader_disarms_the_alarms_of_removed_members_only():
    member = Member()
    alarms = [AlarmMember(memberID=node, alarm=AlarmType.NOSPACE) for node in (6, 7)]
    member.machine.alarms = alarms
    assert member.tick(30) == []
    member.driver.is_leader = True
    assert [request.memberID for request in member.tick(5)] == [7]
    member.apply()
    assert member.tick(5) == []


def test_rejected_write_gets_its_response_when_the_alarm_is_raised():
    """A write that is larger than the whole quota is rejected immediately, and by itself raises no alarm."""
    member, answered = Member(), []
    for used, number in ((0, 0), (950, 1), (950, 2)):
        member.used = used
        assert not member.machine.space.admit(1001)
        member.alarm.raise_if_full(lambda number=number: answered.append(number))
    assert (len(member.proposed), answered) == (1, [0])
    member.apply()
    assert answered == [0, 1, 2]
    member.alarm.raise_if_full(lambda: answered.append(3))
    assert answered == [0, 1, 2, 3]


def test_write_refused_during_a_disarm_waits_for_the_next_alarm():
    member, answered = Member(), []
    member.used = 1000
    member.tick()
    member.apply()
    member.used = 0
    member.tick(15)
    disarm_proposal = member.proposed.pop()
    member.machine.alarms.clear()
    member.used = 1000
    member.alarm.raise_if_full(lambda: answered.append(True))
    assert (member.proposed, answered) == ([], [])
    disarm_proposal[1]((1, b""))
    assert answered == []
    member.apply()
    assert answered == [True]


def test_an_exception_in_one_callback_does_not_block_the_others():
    member, answered = Member(), []
    member.used = 1000
    member.alarm.raise_if_full(lambda: {}["nobody expects it"])
    member.alarm.raise_if_full(lambda: answered.append(True))
    member.apply()
    assert answered == [True]
