"""The state of all members, as it is sent to open consoles."""

from random import Random
from types import SimpleNamespace

import pytest

from kvstore.member.console.history import History
from kvstore.member.console.overview import INTERVAL_S, MARK, SILENT_S, UNREAD_BYTES_MAX, Overview
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.settings.config import load
from kvstore.pb import overview_pb2 as pb
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.pb.internal_pb2 import MemberRecord
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ApiHarness, ask


class Peers:
    """Member 2, whose responses the test supplies."""

    peer_ids = (2,)

    def __init__(self):
        self.requests = []
        self.pending = []
        self.round_trip = SimpleNamespace(count=2, sum=0.004)

    def connected(self, node_id):
        return True

    def meter(self, node_id):
        return SimpleNamespace(round_trip=self.round_trip)

    def request(self, to_id, kind, payload, timeout_s, done):
        self.requests.append((kind, payload))
        self.pending.append(done)

    def answer(self, payload):
        self.pending.pop(0)(payload, None)


class OverviewHarness:
    def __init__(self, api, data_dir):
        self.api, self.peers, self.history = api, Peers(), History()
        machine = api.context.machine
        for number, name in ((1, "n1"), (2, "n2")):
            machine.cluster.members[number] = MemberRecord(member=Member(ID=number, name=name))
        api.context.driver.node.log.committed = 5
        api.context.config = load([f"--data-dir={data_dir}"], {})
        self.overview = Overview(api.context, self.peers, self.history)

    def watch(self, token=""):
        call = FakeCall({"token": token} if token else {})
        method = self.overview.methods()["/kvstore.v1.Overview/Watch"]
        method.opener(call).message(b"")
        return call

    def report_routed(self, token="", **fields):
        """Reports, as a router does, that it has applied a change of an instance."""
        request = pb.RoutedRequest(router="r", instances=[pb.RoutedInstance(**fields)])
        return ask(self.overview, "/kvstore.v1.Overview/Routed", request, {"token": token} if token else {})

    def pass_time(self, seconds):
        self.api.now += seconds
        self.overview.tick(self.api.now)


@pytest.fixture(params=[False])
def harness(request, tmp_path):
    """The parameter says whether authentication is enabled."""
    yield OverviewHarness(ApiHarness(str(tmp_path), Random(1), enabled=request.param), str(tmp_path))


def last(call):
    """Returns the latest response that was sent to a console."""
    return pb.OverviewResponse.FromString(call.sent[-1])


def test_members_are_polled_only_while_a_console_is_open(harness):
    harness.pass_time(60)
    assert harness.peers.requests == []
    harness.history.add(100, 1, (1, 2, 3, 4, 5, 6))
    call = harness.watch()
    first = last(call)
    assert [member.name for member in first.members] == ["n1", "n2"] and first.leader == 1
    assert list(first.members[0].samples.at) == [100] and first.members[0].round_trips[0].ms == pytest.approx(
        2
    )
    assert harness.peers.requests == [(PeerMessage.OVERVIEW, b"\0\0\0\0")]

    member_overview = pb.MemberOverview(applied=4, samples=pb.Samples(at=[90], writes=[7]))
    harness.peers.answer(MARK + pb.OverviewResponse(members=[member_overview]).SerializeToString())
    harness.pass_time(INTERVAL_S)
    update = last(call)
    assert not update.members[0].samples.at, "the sample was already sent"
    assert update.members[1].applied == 4 and list(update.members[1].samples.at) == [90]
    assert harness.peers.requests[-1] == (PeerMessage.OVERVIEW, b"\0\0\0\x5a")
    harness.history.add(105, 1, (1, 2, 3, 4, 5, 6))
    assert list(last(harness.watch()).members[1].samples.at) == [90], "a new console gets all samples"
    harness.pass_time(INTERVAL_S)
    assert list(last(call).members[0].samples.at) == [105], "the first console still gets the new sample"

    harness.pass_time(SILENT_S)
    assert last(call).members[1].applied == 4 and not last(call).members[1].is_reached


def test_slow_console_gets_all_samples_later(harness):
    """A member of an older version is also listed, without metrics."""
    call = harness.watch()
    harness.peers.answer(b"\xff" * 9)
    call.buffered_bytes = UNREAD_BYTES_MAX + 1
    harness.history.add(100, 1, (1, 2, 3, 4, 5, 6))
    harness.pass_time(INTERVAL_S)
    assert len(call.sent) == 1
    call.buffered_bytes = 0
    harness.pass_time(INTERVAL_S)
    local, older_member = last(call).members
    assert list(local.samples.at) == [100]
    assert older_member.is_reached and not older_member.disk_bytes


def test_other_members_get_only_new_samples(harness):
    harness.history.add(100, 1, (1, 2, 3, 4, 5, 6))
    harness.history.add(105, 1, (1, 2, 3, 4, 5, 6))
    responses = []
    harness.overview.serve_peer(b"\0\0\0\x64", responses.append)
    harness.overview.serve_peer(b"", responses.append)
    assert responses[0] is not None and responses[0].startswith(MARK) and responses[1] is None
    member_overview = pb.OverviewResponse.FromString(responses[0][1:]).members[0]
    assert list(member_overview.samples.at) == [105] and member_overview.disk_bytes > 0


def test_routers_are_counted_and_the_longest_delay_is_reported(harness):
    call = harness.watch()
    for after_ms in (3.0, 5.0, 4.0):
        assert harness.report_routed(key=b"a", since_ms=9, after_ms=after_ms).ended == (0, "")
    harness.pass_time(INTERVAL_S)
    assert [(instance.key, instance.routers, instance.after_ms) for instance in last(call).routed] == [
        (b"a", 3, 5.0)
    ]
    harness.pass_time(INTERVAL_S)
    assert not last(call).routed, "nothing has changed"


@pytest.mark.parametrize("harness", [True], indirect=True)
def test_overview_respects_read_permissions(harness):
    tokens = harness.api.tokens
    assert harness.report_routed(tokens["reader"], key=b"a", since_ms=9, after_ms=1).ended == (0, "")
    denied_call = harness.report_routed(tokens["reader"], key=b"d", since_ms=9, after_ms=1)
    assert denied_call.ended is not None and denied_call.ended[0] == 7
    harness.report_routed(tokens["root"], key=b"d", since_ms=9, after_ms=1)
    assert [instance.key for instance in last(harness.watch(tokens["reader"])).routed] == [b"a"]
    assert [instance.key for instance in last(harness.watch(tokens["root"])).routed] == [b"a", b"d"]


def test_an_unstarted_member_does_not_count_as_a_voter(harness):
    harness.api.context.machine.cluster.members[3] = MemberRecord(member=Member(ID=3), voter=True)
    assert [member.is_learner for member in last(harness.watch()).members] == [False, False, True]
