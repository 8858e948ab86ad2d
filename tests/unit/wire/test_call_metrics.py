"""Tests that RPC metrics are correct for every way in which a call can end."""

import pytest

from kvstore import log
from kvstore.rpc import Status
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.call_metrics import UNKNOWN_VERSION, VERSIONS_MAX, CallMetrics
from tests.unit.wire.peer import CHAT, ECHO, HOLD, Peer


def metrics_of(peer, path):
    (metrics,) = [entry for entry in peer.call_metrics.all() if entry.path == path]
    return metrics


def test_each_call_is_counted_once(peer):
    peer.call(1, b"answered")
    peer.call(3, b"refused", HOLD)
    peer.service.held[0][0].fail(Status.NOT_FOUND, "no")
    peer.call(5, b"reset", HOLD)
    peer.send(h2.RST_STREAM, 0, 5, h2.U32.pack(h2.CANCEL))
    peer.call(7, b"late", HOLD, grpc_timeout="1S")
    peer.connection.check_deadlines(peer.now + 2)
    peer.call(9, b"cut off", HOLD)
    peer.connection.lost()
    assert (metrics_of(peer, ECHO).started, metrics_of(peer, ECHO).ok) == (1, 1)
    hold_metrics = metrics_of(peer, HOLD)
    assert (hold_metrics.started, hold_metrics.ok) == (4, 0)
    by_status = {Status(code): count for code, count in enumerate(hold_metrics.codes) if count}
    assert by_status == {Status.NOT_FOUND: 1, Status.CANCELLED: 2, Status.DEADLINE_EXCEEDED: 1}


def test_messages_of_a_stream(peer):
    peer.open(1, CHAT)
    chat = peer.service.chats[0]
    for _ in range(3):
        chat.call.send(b"said")
    chat.call.finish()
    peer.send(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.CANCEL))
    counts = metrics_of(peer, CHAT)
    assert (counts.started, counts.sent, counts.received, counts.codes[0]) == (1, 3, 0, 1)
    assert sum(counts.codes) == 1


def test_number_of_client_versions_is_limited(peer):
    for number in range(VERSIONS_MAX + 5):
        peer.call(2 * number + 1, b"", client_api_version=f"3.{number}")
    peer.call(999, b"")
    versions = {metrics.version for metrics in peer.call_metrics.all()}
    assert len(versions) <= VERSIONS_MAX + 1 and {"3.0", UNKNOWN_VERSION} <= versions
    assert sum(metrics.ok for metrics in peer.call_metrics.all()) == VERSIONS_MAX + 6


@pytest.mark.parametrize(("exact", "timed_calls"), [(True, 32), (False, 2)])
def test_latencies_are_sampled(exact, timed_calls):
    clock_reads = []

    def clock():
        clock_reads.append(0.0)
        return len(clock_reads) * 0.001

    call_metrics = CallMetrics(clock=clock, exact=exact)
    peer = Peer(call_metrics=call_metrics)
    for number in range(32):
        peer.call(2 * number + 1, b"")
    counts = metrics_of(peer, ECHO)
    assert len(clock_reads) == 2 * timed_calls
    assert counts.requests[True].count == 32
    assert counts.requests[True].sum == pytest.approx(0.032)
    assert counts.handling.count == (32 if exact else 0)


def test_slow_calls_are_logged_at_a_limited_rate(monkeypatch):
    warnings = []
    monkeypatch.setattr(log, "warn", lambda message, **fields: warnings.append((message, fields)))
    call_metrics = CallMetrics(slow_after_s=0.3)
    peer = Peer(call_metrics=call_metrics)
    for number in range(30):
        peer.call(2 * number + 1, b"ask", HOLD)
    call_metrics.now = peer.now + 0.2
    peer.service.held[0][0].reply(b"in time")
    assert not warnings
    call_metrics.now = peer.now + 0.5
    for call, _ in peer.service.held[1:]:
        call.reply(b"late")
    assert len(warnings) == 10
    message, fields = warnings[0]
    assert message == "request stats"
    assert (fields["time spent"], fields["response type"]) == ("500ms", HOLD)


def test_a_threshold_below_one_tick_logs_every_slower_call(monkeypatch):
    warnings, readings = [], iter(range(100))
    monkeypatch.setattr(log, "warn", lambda message, **fields: warnings.append(fields["time spent"]))
    peer = Peer(call_metrics=CallMetrics(clock=lambda: next(readings) * 2e-4, slow_after_s=1e-6))
    for number in range(5):
        peer.call(2 * number + 1, b"")
    assert warnings == ["0.200ms"] * 5
    assert metrics_of(peer, ECHO).requests[True].count == 5
