"""Tests group commit: the reported numbers are durable and in order, and nothing is reported after a failure.

A Ready is one numbered batch of Raft's output. A frame is one write to the log. A direct write happens in submit()
instead of the writer's thread.
"""

import asyncio
import errno
import threading
from itertools import chain, pairwise

import pytest

from kvstore.member.commands import Kind, encode_batch
from kvstore.member.wal.disk import RealDisk
from kvstore.member.wal.log import TRUNCATE_STEP_BYTES, Wal
from kvstore.member.wal.writer import (
    DIRECT_WRITE_BYTES_MAX,
    DIRECT_WRITE_COMMANDS_MAX,
    DIRECT_WRITE_LATENCY_MAX_S,
    SLOW_WRITES_MAX,
    WalWriter,
)
from raft import Entry, HardState, Ready
from tests.unit.wal.reference_run import CONF, DIRECTORY, METADATA, new_log
from tools.launcher.waiting import until


def ready(number, hard_state, entries, sync=True):
    result = Ready(number)
    result.hard_state, result.entries, result.must_sync = hard_state, entries, sync
    return result


class WriterHarness:
    """A writer without a thread, on a simulated disk. The test decides when it writes."""

    def __init__(self, *, direct=False, clock=lambda: 0.0):
        """With `direct`, submit() writes small frames itself."""
        self.disk, wal = new_log(4 * DIRECT_WRITE_BYTES_MAX if direct else 1 << 16)
        self.persisted = []
        self.failures = []
        self.writer = WalWriter(
            wal,
            post=lambda function, argument: function(argument),
            on_persisted=self.persisted.append,
            on_failure=self.failures.append,
            threaded=False,
            direct=direct,
            clock=clock,
        )

    def submit(self, number, hard_state, entries, sync=True):
        if self.writer.submit(ready(number, hard_state, entries, sync)):
            self.persisted.append(number)

    def write(self, number, hard_state=None, data=None):
        """Submits entry `number`, and flushes it."""
        self.submit(number, hard_state, [entry(number) if data is None else Entry(number, 1, data)])
        self.writer.flush()

    def syncs(self, since=0):
        return self.disk.story[since:].count("fdatasync")


def fail_test(failure):
    pytest.fail(str(failure))


def entry(index):
    return Entry(index, 1, b"entry %d" % index)


def test_queued_readys_share_one_write():
    harness = WriterHarness()
    steps = len(harness.disk.story)
    for number in range(1, 11):
        harness.submit(number, HardState(1, 1, number - 1), [entry(number)])
    assert harness.persisted == []
    assert harness.writer.flush()
    assert harness.persisted == [10]
    assert [line.split()[0] for line in harness.disk.story[steps:]] == ["write", "fdatasync"]
    assert not harness.writer.flush()
    harness.writer.close()
    _, recovered = Wal.open(DIRECTORY, harness.disk)
    assert (recovered.last_index, recovered.hard_state) == (10, HardState(1, 1, 9))


def test_commit_index_alone_is_written_with_the_next_frame():
    harness = WriterHarness()
    steps = len(harness.disk.story)
    harness.submit(1, HardState(1, 1, 0), [entry(1)])
    harness.submit(2, HardState(1, 1, 1), [], sync=False)
    assert harness.persisted == [], "Ready 2 was reported before Ready 1 was durable"
    harness.writer.flush()
    assert harness.persisted == [2]
    harness.submit(3, HardState(1, 1, 1), [], sync=False)
    assert harness.persisted == [2, 3]
    assert harness.syncs(steps) == 1
    harness.submit(4, None, [entry(2)])
    harness.writer.flush()
    assert harness.syncs(steps) == 2
    copy = harness.disk.copy()
    assert Wal.open(DIRECTORY, copy)[1].hard_state == HardState(1, 1, 1)


def test_commit_index_is_not_written_before_its_entries():
    """The commit index of Ready 3 waits, because the current frame has entry 1 only. Otherwise it could point to a
    missing entry after a crash."""
    harness = WriterHarness()
    harness.submit(1, HardState(1, 1, 0), [Entry(1, 1, b"x" * (9 << 20))])  # fills a whole frame
    harness.submit(2, None, [entry(2)])
    harness.submit(3, HardState(1, 1, 2), [], sync=False)
    harness.writer.flush()
    assert harness.persisted == [1]
    assert Wal.open(DIRECTORY, harness.disk.copy())[1].hard_state.commit == 0
    harness.writer.flush()
    assert harness.persisted == [1, 3]
    assert Wal.open(DIRECTORY, harness.disk.copy())[1].hard_state.commit == 2


def test_deferred_commit_index_does_not_replace_a_newer_vote():
    harness = WriterHarness()
    harness.write(1, HardState(1, 1, 0))
    harness.submit(2, HardState(1, 1, 1), [], sync=False)
    harness.submit(3, HardState(2, 3, 1), [])
    harness.writer.flush()
    harness.writer.idle()
    harness.writer.close()
    assert Wal.open(DIRECTORY, harness.disk)[1].hard_state == HardState(2, 3, 1)


def test_idle_writer_seals_once_and_writes_the_commit_index():
    harness = WriterHarness()
    harness.write(1, HardState(1, 1, 0))
    steps = len(harness.disk.story)
    harness.writer.idle()
    harness.writer.idle()
    assert harness.syncs(steps) == 1
    harness.submit(2, HardState(1, 1, 1), [], sync=False)
    harness.writer.idle()
    assert harness.syncs(steps) == 2
    assert Wal.open(DIRECTORY, harness.disk.copy())[1].hard_state.commit == 1


@pytest.mark.parametrize("direct", [False, True])
def test_nothing_is_reported_or_written_after_a_failure(direct):
    harness = WriterHarness(direct=direct)
    harness.write(1)
    harness.disk.fail_at[harness.disk.steps + 2] = errno.EIO
    harness.write(2)
    assert harness.persisted == [1]
    assert [str(failure) for failure in harness.failures] == [
        "write-ahead log failed: /wal/0000000000000001.wal: [Errno 5] Input/output error"
    ]
    steps = harness.disk.steps
    harness.submit(3, None, [entry(3)])
    harness.submit(4, HardState(2, 0, 0), [], sync=False)
    harness.writer.flush()
    harness.writer.idle()
    harness.writer.close()
    assert (harness.persisted, len(harness.failures), harness.disk.steps) == ([1], 1, steps)


def test_invalid_entries_are_reported_as_a_failure():
    harness = WriterHarness()
    harness.submit(1, None, [entry(5)])
    harness.writer.flush()
    assert harness.persisted == []
    assert "entry 5 cannot follow 0@0" in str(harness.failures[0])


def test_small_frame_is_written_directly_if_nothing_is_queued():
    harness = WriterHarness(direct=True)
    harness.submit(1, HardState(1, 1, 0), [entry(1)])
    assert harness.persisted == [1]
    harness.writer.defer_hard_state(2, HardState(1, 1, 1))
    harness.submit(3, None, [entry(2)])
    assert harness.persisted == [1, 3]
    recovered = Wal.open(DIRECTORY, harness.disk.copy())[1]
    assert (recovered.last_index, recovered.hard_state) == (2, HardState(1, 1, 1))


def test_large_frame_and_later_ones_are_left_to_the_thread():
    harness = WriterHarness(direct=True)
    harness.submit(1, None, [Entry(1, 1, b"x" * DIRECT_WRITE_BYTES_MAX)])
    harness.submit(2, None, [entry(2)])
    assert harness.persisted == []
    harness.writer.flush()
    harness.submit(3, None, [entry(3)])
    assert harness.persisted == [2, 3]


@pytest.mark.parametrize(
    ("count", "size", "is_direct"), [(3, 4_000, True), (DIRECT_WRITE_COMMANDS_MAX + 1, 1, False)]
)
def test_number_of_commands_decides_whether_a_write_is_direct(count, size, is_direct):
    harness = WriterHarness(direct=True)
    data = encode_batch([(Kind.PUT, bytes(size))] * count, origin=1, incarnation=1, sequence=1)
    harness.submit(1, None, [Entry(1, 1, data)])
    assert harness.persisted == ([1] if is_direct else [])


def test_reported_numbers_never_decrease():
    def submit_during_write():
        if not submitted:
            submitted.append(2)
            harness.submit(2, HardState(1, 1, 1), [], sync=False)
        return 0.0

    submitted = []
    harness = WriterHarness(direct=True, clock=submit_during_write)
    harness.submit(1, None, [Entry(1, 1, b"x" * DIRECT_WRITE_BYTES_MAX)])
    harness.writer.flush()
    assert (submitted, harness.persisted) == ([2], [1])
    harness.submit(3, None, [entry(2)])
    harness.writer.flush()
    assert harness.persisted == [1, 3]


def test_no_direct_writes_while_the_disk_is_slow():
    slow_s, fast_s = 2 * DIRECT_WRITE_LATENCY_MAX_S, DIRECT_WRITE_LATENCY_MAX_S / 2
    # One slow frame between quick ones changes nothing.
    durations = iter((slow_s, fast_s, *[slow_s] * SLOW_WRITES_MAX, fast_s, fast_s))
    times = chain.from_iterable((0.0, duration) for duration in durations)  # before and after each frame
    harness = WriterHarness(direct=True, clock=lambda: next(times))
    first_threaded_number = SLOW_WRITES_MAX + 3
    for number in range(1, first_threaded_number + 1):
        harness.submit(number, None, [entry(number)])
    assert harness.persisted == list(range(1, first_threaded_number))
    harness.writer.flush()
    harness.submit(first_threaded_number + 1, None, [entry(first_threaded_number + 1)])
    assert harness.persisted == list(range(1, first_threaded_number + 2))


def test_only_the_thread_starts_a_new_segment():
    harness = WriterHarness(direct=True)
    index = 0
    while len(harness.disk.list(DIRECTORY)) == 1:
        index += 1
        harness.submit(index, None, [Entry(index, 1, b"x" * 900)])
        if harness.persisted[-1:] != [index]:
            assert len(harness.disk.list(DIRECTORY)) == 1
            harness.writer.flush()
    harness.submit(index + 1, None, [entry(index + 1)])
    assert harness.persisted == list(range(1, index + 2))


def test_release_deletes_segments():
    harness = WriterHarness()
    for number in range(1, 40):
        harness.write(number, data=b"x" * 8000)
    before = len(harness.disk.list(DIRECTORY))
    harness.writer.release(39)
    harness.writer.flush()
    released_segments = [name for name in harness.disk.list(DIRECTORY) if name.endswith(".tmp")]
    assert len(released_segments) == 1, "a busy writer releases one segment at a time"
    harness.writer.idle()
    assert len(harness.disk.list(DIRECTORY)) == before - 1
    for _ in range(2 * before):
        harness.writer.idle()
    assert len(harness.disk.list(DIRECTORY)) == 1 < before - 1


def test_released_segment_is_freed_in_steps():
    harness = WriterHarness()
    large = Entry(1, 1, b"x" * (5 * TRUNCATE_STEP_BYTES // 2))
    harness.submit(1, None, [large])
    harness.submit(2, None, [Entry(2, 1, b"x" * (1 << 16))])
    harness.writer.flush()
    harness.submit(3, None, [Entry(3, 1, b"x" * (1 << 16))])
    harness.writer.release(2)
    harness.writer.flush()
    sizes = []
    for _ in range(10):
        released_segments = [name for name in harness.disk.list(DIRECTORY) if name.endswith(".tmp")]
        sizes.append(sum(harness.disk.size(f"{DIRECTORY}/{name}") for name in released_segments))
        harness.writer.idle()
    steps = [before - after for before, after in pairwise(sizes)]
    assert max(steps) == TRUNCATE_STEP_BYTES
    assert steps.count(TRUNCATE_STEP_BYTES) == 2
    assert sizes[-1] == 0
    assert [entry.index for entry in Wal.open(DIRECTORY, harness.disk.copy())[1].entries] == [3]


async def test_thread_reports_in_order_and_close_writes_the_queue(tmp_path):
    directory = str(tmp_path / "wal")
    wal = Wal.create(directory, METADATA, CONF, RealDisk(), 1 << 20)
    persisted, post = [], asyncio.get_running_loop().call_soon_threadsafe
    writer = WalWriter(wal, post=post, on_persisted=persisted.append, on_failure=fail_test)
    for number in range(1, 201):
        writer.submit(ready(number, HardState(1, 1, number - 1), [entry(number)], sync=number % 5 != 0))
        if number % 7 == 0:
            await asyncio.sleep(0)
    await until(lambda: persisted[-1:] == [200])
    assert persisted == sorted(set(persisted))
    writer.submit(ready(201, None, [entry(201)]))
    writer.close()
    assert not any(thread.name == "wal-writer" for thread in threading.enumerate())
    reopened, recovered = Wal.open(directory, RealDisk())
    reopened.close()
    assert [e.index for e in recovered.entries] == list(range(1, 202))


@pytest.mark.parametrize("direct", [False, True])
async def test_thread_seals_when_idle(tmp_path, direct):
    loop = asyncio.get_running_loop()
    persisted = asyncio.Event()
    wal = Wal.create(str(tmp_path / "wal"), METADATA, CONF, RealDisk(), 1 << 20)
    writer = WalWriter(
        wal,
        post=loop.call_soon_threadsafe,
        on_persisted=lambda number: persisted.set(),
        on_failure=fail_test,
        idle_s=0.005,
        direct=direct,
    )
    assert writer.submit(ready(1, None, [entry(1)])) == direct
    if not direct:
        await persisted.wait()
    await until(lambda: wal.sealed)
    writer.close()
