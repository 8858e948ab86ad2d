"""Tests progress notifications, and responses that many watches share.
tests/compat/conformance compares the rest with etcd."""

import sys
from random import Random

import pytest

from kvstore.member.api.services.watch import SOCKET_WRITE_ITEMS
from kvstore.member.commands import Kind
from kvstore.pb.etcdserverpb_pb2 import (
    AuthUserRevokeRoleRequest,
    PutRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.pb.internal_pb2 import AuthorizedCommand
from kvstore.shared.scheduler import STEP_ITEMS
from tests.support.fakes import FakeCall
from tests.unit.api.harness import ApiHarness

WATCH = "/etcdserverpb.Watch/Watch"


@pytest.mark.parametrize("seed", range(5))
def test_progress_interval_of_an_idle_watch(tmp_path, seed):
    api = ApiHarness(str(tmp_path), Random(seed), enabled=False)
    interval = api.context.config.watch_progress_notify_interval_s
    create = WatchCreateRequest(key=b"a", progress_notify=True)
    call = api.begin({}, WATCH, WatchRequest(create_request=create))
    notified_at = []
    while api.now < 4 * interval:
        api.now += 0.1
        before = len(call.sent)
        api.watches.tick()
        notified_at += [api.now] * (len(call.sent) - before)
    assert len(notified_at) == 3
    assert not WatchResponse.FromString(call.sent[-1]).events
    for earlier, later in zip([0.0, *notified_at], notified_at):
        assert interval <= later - earlier <= 1.1 * interval + 0.2


def test_idle_streams_are_not_checked_at_every_tick(api):
    """Checking 10,000 streams at every tick would take 2 ms, ten times per second. The test counts function calls."""
    streams, ticks = 500, 400
    for _ in range(streams):
        api.begin({}, WATCH, WatchRequest(create_request=WatchCreateRequest(key=b"a")))
    calls = 0

    def count(frame, event, argument):
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        for _ in range(ticks):
            api.now += 0.1
            api.watches.tick()
    finally:
        sys.setprofile(None)
    assert calls < streams * ticks / 10


def test_watches_share_a_response_only_if_it_is_equal(api):
    create = WatchRequest(create_request=WatchCreateRequest(key=b"a"))
    calls = []
    for _ in range(2):
        calls.append(api.begin({}, WATCH, create))
        api.handler.message(create.SerializeToString())
    expected = []
    for term in (1, 2):
        api.context.driver.node.term = term
        revision = api.replica.put(b"a")
        api.replica.machine.turn()
        expected += [(0, revision, term), (1, revision, term)]
    for call in calls:
        responses = [WatchResponse.FromString(sent) for sent in call.sent[2:]]
        assert [
            (item.watch_id, item.header.revision, item.header.raft_term) for item in responses
        ] == expected
        assert [item.events[0].kv.mod_revision for item in responses] == [item[1] for item in expected]
    one, other = (
        api.begin({}, WATCH, WatchRequest(create_request=WatchCreateRequest(key=b"b"))) for _ in "12"
    )
    api.replica.put(b"b")
    api.replica.machine.turn()
    assert one.sent[1] is other.sent[1], "the response is encoded only once"


@pytest.mark.parametrize("fragment", [False, True])
def test_a_large_revision_is_sent_whole(api, fragment):
    create = WatchCreateRequest(key=b"k", range_end=b"l", prev_kv=True, fragment=fragment)
    keys = [b"k%03d" % number for number in range(600)]
    for key in keys:
        api.replica.put(key, b"v" * 5_000)
    call = api.begin({}, WATCH, WatchRequest(create_request=create))
    api.replica.delete(b"k", b"l")
    api.replica.turns()
    responses = [WatchResponse.FromString(message) for message in call.sent[1:]]
    assert [response.fragment for response in responses] == [True] * fragment + [False]
    assert [event.prev_kv.key for response in responses for event in response.events] == keys


def test_a_stream_that_is_not_checked_yet_gets_no_forbidden_event(tmp_path):
    """After a change of permissions, the streams are rechecked over several steps."""
    api = ApiHarness(str(tmp_path), Random(1))
    create = WatchRequest(create_request=WatchCreateRequest(key=b"a"))
    calls = [api.begin(api.metadata("reader"), WATCH, create) for _ in range(3 * STEP_ITEMS)]
    revoke = AuthUserRevokeRoleRequest(name="reader", role="reads")
    commands = [(Kind.USER_REVOKE_ROLE, revoke), (Kind.PUT, PutRequest(key=b"a"))]
    api.replica.apply(
        *[
            (Kind.AUTHORIZED, AuthorizedCommand(member=True, kind=kind, payload=request.SerializeToString()))
            for kind, request in commands
        ]
    )
    api.replica.turns()
    assert api.replica.range(b"a").count == 1
    for call in calls:
        (last,) = map(WatchResponse.FromString, call.sent[1:])
        assert last.canceled and not last.events


@pytest.mark.parametrize("connections", [1, STEP_ITEMS])
def test_a_step_serves_fewer_watches_if_each_needs_a_write_to_a_socket(tmp_path, connections):
    api = ApiHarness(str(tmp_path), Random(0), enabled=False)
    calls = [FakeCall() for _ in range(STEP_ITEMS)]
    for number, call in enumerate(calls):
        call.client = 1 + number % connections
        api.watches.open(call).message(
            WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString()
        )
    api.replica.put(b"a")
    api.replica.machine.turn()
    expected = STEP_ITEMS if connections == 1 else STEP_ITEMS / (1 + SOCKET_WRITE_ITEMS)
    assert sum(len(call.sent) - 1 for call in calls) == pytest.approx(expected, abs=SOCKET_WRITE_ITEMS)
    api.replica.turns()
    assert all(len(call.sent) == 2 for call in calls)
