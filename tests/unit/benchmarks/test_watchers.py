"""The watchers of the case `watches` notice every wrong event, and keep the times at which their data arrived."""

import struct
import time
from unittest.mock import Mock

import pytest

from benchmarks.cases.watches.watchers import TimedConnection, Watcher, expected_events, verify
from benchmarks.cases.watches.writer import Writer
from benchmarks.harness.load import LoadFailed
from kvstore.pb.etcdserverpb_pb2 import WatchResponse
from kvstore.transport.wire.frames import DATA, frame

FIRST, SECOND, THIRD, UNRELATED = (2, b"a/1"), (3, b"a/2"), (5, b"a/1"), (4, b"b")


def response(*events, **fields):
    """Returns the frame of a WatchResponse on the first stream."""
    events = [{"kv": {"mod_revision": revision, "key": key}} for revision, key in events]
    message = WatchResponse(events=events, **fields).SerializeToString()
    return frame(DATA, 0, 1, struct.pack(">BI", 0, len(message)) + message)


@pytest.fixture
def writer():
    writer = Writer([])
    for revision, key in (THIRD, UNRELATED, FIRST, SECOND):
        writer.revisions[key].append(revision)
    return writer


@pytest.fixture
def watcher():
    watcher = Watcher(b"a/", is_prefix=True)
    watcher.connection = TimedConnection("127.0.0.1:1")
    watcher.connection.connection_made(Mock())
    watcher.watch()
    return watcher


async def test_the_right_events_pass_in_any_batches(watcher, writer):
    watcher.connection.data_received(response(created=True) + response(FIRST) + response(SECOND, THIRD))
    assert await verify(expected_events([watcher], writer)) == 3


@pytest.mark.parametrize(
    ("events", "message"),
    [
        pytest.param((FIRST, THIRD), "but expected", id="gap"),
        pytest.param((FIRST, SECOND, THIRD, THIRD), "but expected", id="duplicate"),
        pytest.param((SECOND, FIRST, THIRD), "but expected", id="reordered"),
        pytest.param((FIRST, SECOND, UNRELATED, THIRD), "but expected", id="another key"),
        pytest.param((FIRST, SECOND), "2 of 3 events", id="missing end"),
    ],
)
async def test_wrong_events_fail(watcher, writer, events, message):
    watcher.connection.data_received(response(*events))
    with pytest.raises(LoadFailed, match=message):
        await verify(expected_events([watcher], writer), timeout_s=0)


async def test_a_canceled_watch_fails_with_its_reason(watcher, writer):
    watcher.connection.data_received(response(canceled=True, cancel_reason="compacted"))
    with pytest.raises(LoadFailed, match="compacted"):
        await verify(expected_events([watcher], writer))


def test_a_resumed_watch_of_one_key_expects_only_its_later_events(writer):
    watcher = Watcher(b"a/1")
    assert expected_events([watcher], writer, after={watcher: FIRST[0]}) == {watcher: [THIRD]}


def test_a_postponed_event_has_the_time_at_which_its_last_byte_arrived(watcher):
    connection, data = watcher.connection, response(FIRST)
    connection.postpone_decoding()
    connection.data_received(data[:-1])
    before_s = time.perf_counter()
    connection.data_received(data[-1:])
    after_s = time.perf_counter()
    assert watcher.events == []
    connection.resume_decoding()
    assert watcher.events == [FIRST]
    assert before_s <= watcher.times_s[0] <= after_s
