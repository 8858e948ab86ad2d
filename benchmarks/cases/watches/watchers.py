"""Watchers that each have a dedicated connection, and the check that they have received exactly their events."""

import asyncio
import contextlib
import functools
import gc
import itertools
import time

from benchmarks.cases.watch import WATCH
from benchmarks.cases.watches.writer import TIMEOUT_S, for_each
from benchmarks.harness.load import LoadFailed
from benchmarks.harness.raw_client import RawConnection
from kvstore.pb.etcdserverpb_pb2 import WatchCreateRequest, WatchRequest, WatchResponse

CONNECTS_IN_FLIGHT = 100
"""Watchers that connect concurrently. More could overflow a listen backlog, which delays a connection by a second."""
POLL_S = 0.01


class TimedConnection(RawConnection):
    """A connection that records when its data arrives, and can postpone decoding until a measurement has ended.

    Attributes:
        arrived_s: The time.perf_counter() at which the data that is being decoded was read from the socket.
    """

    def __init__(self, host):
        super().__init__(host)
        self.arrived_s = 0.0
        self._is_postponing = False
        self._chunks, self._times_s = [], []

    def data_received(self, data):
        if self._is_postponing:
            self._chunks.append(data)
            self._times_s.append(time.perf_counter())
        else:
            self.arrived_s = time.perf_counter()
            super().data_received(data)

    def postpone_decoding(self):
        self._is_postponing = True

    def resume_decoding(self):
        self._is_postponing = False
        for data, arrived_s in zip(self._chunks, self._times_s, strict=True):
            self.arrived_s = arrived_s
            super().data_received(data)
        self._chunks, self._times_s = [], []

    def pause_reading(self):
        self._transport.pause_reading()

    def resume_reading(self):
        self._transport.resume_reading()


class Watcher:
    """Watches a key or a prefix, and keeps the events of all its successive watches.

    Attributes:
        events: The revision and the key of each event, in the order of arrival.
        times_s: The time.perf_counter() at which each event arrived.
        on_events: An optional function that is called after each response with events.
        failure: Why the current watch has ended, or "" if it has not.
    """

    def __init__(self, key, *, is_prefix=False):
        self.key = key
        self.range_end = key[:-1] + bytes([key[-1] + 1]) if is_prefix else b""
        self.events, self.times_s = [], []
        self.on_events = None
        self.failure = ""
        self.connection = None
        self._responded = asyncio.Event()

    @property
    def revision(self):
        """The revision of the last event, or 0 if there was none."""
        return self.events[-1][0] if self.events else 0

    async def connect(self, endpoint):
        """Opens a new connection. Raises LoadFailed."""
        try:
            self.connection = await TimedConnection.connect(endpoint)
        except OSError as error:
            raise LoadFailed(f"a watcher cannot connect to {endpoint}: {error}") from error

    def watch(self, start_revision=0):
        """Requests the watch without waiting for the response."""
        self.failure = ""
        self._responded.clear()
        create = WatchCreateRequest(key=self.key, range_end=self.range_end, start_revision=start_revision)
        request = WatchRequest(create_request=create).SerializeToString()
        self.connection.open(WATCH, self.on_message, self._on_end, request)

    async def start(self, endpoint):
        """Connects, and returns when the watch is created. A watcher that has received events resumes after the last
        one. Raises LoadFailed."""
        await self.connect(endpoint)
        self.watch(self.revision + 1 if self.events else 0)
        await self._responded.wait()
        self.raise_if_failed()

    def raise_if_failed(self):
        if self.failure:
            raise LoadFailed(f"the watch of {self.key.decode()} has ended: {self.failure}")

    def on_message(self, message):
        events, cancellation = _decode(message)
        if events:
            self.events += events
            self.times_s += [self.connection.arrived_s] * len(events)
            if self.on_events is not None:
                self.on_events()
        else:
            self.failure = self.failure or cancellation
            self._responded.set()

    def _on_end(self, status):
        self.failure = self.failure or status or "the server closed the stream"
        self._responded.set()


@functools.lru_cache(4096)
def _decode(message):
    """Returns the events of a WatchResponse, and a description if it cancels the watch. The cache saves time and
    memory, because the watchers of one prefix mostly receive equal messages."""
    response = WatchResponse.FromString(message)
    events = tuple((event.kv.mod_revision, event.kv.key) for event in response.events)
    return events, f"canceled with the reason {response.cancel_reason!r}" if response.canceled else ""


@contextlib.contextmanager
def running(watchers):
    """Closes the watchers' connections when the block ends. Within the block, this process collects no garbage,
    because a collection among thousands of connections would delay the timestamps."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        for watcher in watchers:
            if watcher.connection is not None:
                watcher.connection.close()


async def start_all(watchers, endpoints):
    """Distributes the watchers over the endpoints, and starts them. Raises LoadFailed and TimeoutError."""
    placed = zip(watchers, itertools.cycle(endpoints))
    async with asyncio.timeout(TIMEOUT_S):
        await for_each(placed, lambda pair: pair[0].start(pair[1]), CONNECTS_IN_FLIGHT)


def expected_events(watchers, writer, after=None):
    """Returns, by watcher, the events for the writes that are acknowledged so far. `after` maps a watcher to the
    revision of the last write that it does not expect."""
    events_of = functools.cache(writer.events)
    expected = {watcher: events_of(watcher.key, watcher.range_end) for watcher in watchers}
    for watcher, revision in (after or {}).items():
        expected[watcher] = [event for event in expected[watcher] if event[0] > revision]
    return expected


async def wait_for_events(expected, timeout_s=TIMEOUT_S):
    """Waits until each watcher has reached the revision of its last expected event. Raises LoadFailed."""
    deadline_s = time.perf_counter() + timeout_s
    for watcher, events in expected.items():
        while events and watcher.revision < events[-1][0]:
            watcher.raise_if_failed()
            if time.perf_counter() > deadline_s:
                raise LoadFailed(
                    f"a watcher of {watcher.key.decode()} has received {len(watcher.events)} of "
                    f"{len(events)} events after {timeout_s:g} s"
                )
            await asyncio.sleep(POLL_S)


async def verify(expected, timeout_s=TIMEOUT_S):
    """Waits for the expected events, and returns their number. Raises LoadFailed if any watcher has a gap, a duplicate,
    a reordered event or an event of another key."""
    await wait_for_events(expected, timeout_s)
    for watcher, events in expected.items():
        if watcher.events != events:
            got, wanted = next(
                pair for pair in itertools.zip_longest(watcher.events, events) if pair[0] != pair[1]
            )
            raise LoadFailed(f"a watcher of {watcher.key.decode()} received {got}, but expected {wanted}")
    return sum(map(len, expected.values()))
