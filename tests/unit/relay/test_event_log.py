"""kvstore/relay/event_log.py: which events of a watched range are retained, and which are dropped."""

from kvstore.client import KeyValue
from kvstore.member.state.watch.hub import WatchHub
from kvstore.relay import event_log
from kvstore.relay.event_log import EventLog
from kvstore.relay.watch_source import encode
from tests.unit.state.harness import RecordingSink


def log_with(revisions):
    log = EventLog(revisions.start - 1)
    for revision in revisions:
        log.append(revision, 0, encode(KeyValue(b"k", b"v" * 1000, mod_revision=revision)), None, False)
        log.revision = revision
    return log


def read_from(log, revision):
    reader = RecordingSink()
    hub = WatchHub(log, listening=lambda on: None, wake=lambda: None)
    hub.watch(b"k", b"", revision, sink=reader)
    while hub.deliver() | hub.work_off_backlog():
        pass
    return reader


def test_a_watcher_from_the_past_gets_each_revision_once():
    reader = read_from(log_with(range(11, 41)), 15)
    assert reader.keys == [(revision, b"k") for revision in range(15, 41)]
    assert reader.compacted_at is None


def test_old_revisions_are_dropped_entirely_and_their_watchers_notified(monkeypatch):
    monkeypatch.setattr(event_log, "BYTES_MAX", 10_500)
    log = log_with(range(11, 41))
    log.append(40, 1, encode(KeyValue(b"k2", b"", mod_revision=40)), b"before", True)
    log.trim()
    assert log.compact_revision == 32
    assert read_from(log, 31).compacted_at == 32
    assert read_from(log, 32).keys[-1] == (40, b"k")
    *_, last = log.history(40)
    assert log.before(last) == b"before"
