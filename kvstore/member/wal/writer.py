"""Group commit: a thread writes everything that was queued during its last write as one frame.

    loop:    submit(1) submit(2) ─►┐              submit(3) submit(4) ─►┐
    thread:                        └ frame of 1,2 ─► persisted(2)       └ frame of 3,4 ─► persisted(4)

The event loop writes a small frame itself if nothing is queued and the disk is fast. Handing the frame to the thread
and getting the result back would take longer than the sync of a single put (kvstore/member/replication/DESIGN.md,
decision 4).

A submission is one raft.Ready passed to submit(). Submissions are reported as durable in order. For each frame, only
the last submission is reported. A hard state in which only the commit index changed needs no sync, because the member
learns a lost commit index again. Such a hard state is reported as soon as everything before it is durable, and is
written with the next frame. After `idle_s` without work, the thread seals the log: it appends a frame without
acknowledged data (see Wal.seal()).

After a failed write the thread calls on_failure once and exits. Nothing is written or reported after that.
The queue itself is unbounded, because Raft rejects proposals above its limit of uncommitted bytes.
"""

import collections
import queue
import threading
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Final

from kvstore import log
from kvstore.member.commands import BATCH, decode_header
from kvstore.member.wal.gil_wait import gil_wait_s, sleeps
from kvstore.member.wal.log import Batch, Wal, WalError, WalFailed
from kvstore.shared.meters import DISK_SECONDS, Histogram
from raft import Entry, EntryKind, HardState, Ready, StoredEntries

IDLE_S: Final = 0.05
DIRECT_WRITE_BYTES_MAX: Final = 64 << 10
"""The largest direct write. A direct write is a frame that the event loop writes itself, without the thread."""
DIRECT_WRITE_COMMANDS_MAX: Final = 8
"""More commands in one frame mean that the event loop is busy, and should keep working during the sync."""
DIRECT_WRITE_LATENCY_MAX_S: Final = 0.002
DIRECT_WRITE_SPARE_BYTES: Final = 1 << 10
"""A direct write must leave this much room in the segment, because starting a new segment takes milliseconds."""
SLOW_WRITES_MAX: Final = 3
"""After this many consecutive frames slower than DIRECT_WRITE_LATENCY_MAX_S, the event loop leaves writes to the
thread. A single slow write says little about the next one, and a busy host would wake the thread late."""
RELEASE_EVERY_FRAMES: Final = 16
"""Under constant load, one step of deleting old segments runs after this many frames."""
FRAME_BYTES_TARGET: Final = 8 << 20
"""A frame that has reached this size takes no further submission."""

_PREREQUISITE: Final = 1
"""The position of the field `prerequisite` in the tuples of WalWriter._deferred."""

Post = Callable[..., object]
"""`post(function, argument)` calls the function on the event loop. It is loop.call_soon_threadsafe, except in
simulations."""


class _Submission:
    __slots__ = ("batch", "number")

    def __init__(self, number: int, batch: Batch | None) -> None:
        """`batch` is None if there is nothing to write, and the submission only has to be reported in order."""
        self.number = number
        self.batch = batch


_Item = _Submission | int | None
"""An item in the queue. An int is a log index up to which segments may be deleted, and None closes the writer."""


def _is_small_frame(batch: Batch, entries: Sequence[Entry]) -> bool:
    """Returns whether a frame is small enough, and has few enough commands, for the event loop to write it."""
    if batch.size > DIRECT_WRITE_BYTES_MAX:
        return False
    commands = 0
    for entry in entries:
        is_batch = entry.kind != EntryKind.CONFIG and len(entry.data) >= BATCH.size
        commands += decode_header(entry.data).command_count if is_batch else 1
    return commands <= DIRECT_WRITE_COMMANDS_MAX


class WalWriter:
    """Owns the Wal, groups submissions into frames, and reports when they are durable.

    With threaded=False there is no writer thread, and a simulation calls flush() and idle() instead."""

    def __init__(
        self,
        wal: Wal,
        *,
        post: Post,
        on_persisted: Callable[[int], None],
        on_failure: Callable[[WalError], None],
        idle_s: float = IDLE_S,
        threaded: bool = True,
        direct: bool = False,
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        """With `direct`, submit() may write small frames on the event loop."""
        self._wal = wal
        self._post = post
        self._on_persisted = on_persisted
        self._on_failure = on_failure
        self._idle_s = idle_s
        self._direct = direct
        self._clock = clock
        self._queue: queue.SimpleQueue[_Item] = queue.SimpleQueue()
        self._deferred: collections.deque[tuple[int, int, HardState]] = collections.deque(maxlen=64)
        """The hard states that need no sync of their own, as (submission number, prerequisite, hard state). The
        prerequisite is the number of an earlier submission. The commit index may refer to entries of that submission,
        so the hard state must not be written before those entries."""
        self._synced_number = 0  # last submission that needed a sync; only the event loop uses it
        self._persisted_number = 0  # last submission that was reported as durable
        self._write_lock = threading.Lock()  # guards the Wal and the fields from here to disk_seconds
        self._slow_writes = 0  # the number of consecutive slow frames
        self._written_at = 0.0
        self._thread_sleeps = False  # whether the thread waits for the queue without a timeout
        self._release_index = 0  # 0: nothing to release
        self._frames_since_release = 0
        self._hard_state_number = 0  # the number of the submission whose hard state was written last
        self.sync_seconds = Histogram(DISK_SECONDS)  # write and sync of each frame
        self.disk_seconds = Histogram(DISK_SECONDS)  # the same, without the thread's wait for the GIL
        self._closed = False
        self._failed = False
        self._thread: threading.Thread | None = None
        if threaded:
            self._thread = threading.Thread(target=self._run, name="wal-writer", daemon=True)
            self._thread.start()

    # Called on the event loop

    def submit(self, ready: Ready) -> bool:
        """Queues a Ready, whose number must be higher than that of the previous Ready. Returns True if the Ready is
        already durable. Otherwise on_persisted is called later, with this number or a higher one. Entries and snapshots
        are synced before that call, but a hard state that needs no sync may still be unwritten."""
        if self._closed or self._failed:
            return False
        number, hard_state = ready.number, ready.hard_state
        if ready.must_sync or ready.entries or ready.snapshot is not None:
            batch = Batch()
            batch.add(hard_state, ready.snapshot, ready.entries)
            nothing_queued = self._persisted_number >= self._synced_number
            self._synced_number = number
            if (
                nothing_queued
                and _is_small_frame(batch, ready.entries)
                and self._write_directly(number, batch)
            ):
                return True
            if not self._failed:
                self._queue.put(_Submission(number, batch))
            return False
        if hard_state is not None:
            self.defer_hard_state(number, hard_state)
        if self._persisted_number >= self._synced_number:
            self._report(self._on_persisted, number)
        else:
            self._queue.put(_Submission(number, None))
        return False

    def _write_directly(self, number: int, batch: Batch) -> bool:
        """Writes the batch in this call if the write is expected to be fast. Returns False if the batch was not
        written, or if the log has failed."""
        if (
            not self._direct
            or self._slow_writes >= SLOW_WRITES_MAX
            or not self._write_lock.acquire(blocking=False)
        ):
            return False
        try:
            if self._wal.free_bytes <= batch.size + DIRECT_WRITE_SPARE_BYTES:
                return False
            if batch.hard_state is not None:
                self._hard_state_number = number
            self.disk_seconds.observe(self._append(number, batch))
            self._persisted_number = number
            if self._thread_sleeps:
                self._thread_sleeps = False
                # Index 0 deletes no segment. It only wakes the thread, which seals the log after idle_s.
                self._queue.put(0)
        except Exception as error:
            self._fail(error)
            return False
        finally:
            self._write_lock.release()
        return True

    def defer_hard_state(self, number: int, hard_state: HardState) -> None:
        """Postpones writing `hard_state` until the next frame. Only its commit index may have changed. The write is not
        reported, because that would needlessly wake the thread and the event loop."""
        self._deferred.append((number, self._synced_number, hard_state))

    def release(self, index: int) -> None:
        """Releases the entries up to `index`. The thread deletes their segments when it has time."""
        if not self._closed:
            self._queue.put(index)

    def read(self, wanted: StoredEntries, done: Callable[[list[Entry]], None]) -> None:
        """Runs read_now() in a new thread, and passes the result to done() on the event loop."""
        thread = threading.Thread(
            target=lambda: self._report(done, self.read_now(wanted)), name="wal-reader", daemon=True
        )
        thread.start()

    def read_now(self, wanted: StoredEntries) -> list[Entry]:
        """Returns about 1 MiB of the first entries of `wanted`, or an empty list if the log lacks them. This blocks."""
        with self._write_lock:
            read = self._wal.read(wanted)
        try:
            return read()
        except OSError as error:
            log.warn("cannot read the write-ahead log", error=str(error))
            return []

    def close(self) -> None:
        """Writes what is queued, then seals and closes the log. Blocks until that is done."""
        if self._closed:
            return
        self._closed = True
        self._queue.put(None)
        if self._thread is not None:
            self._thread.join()
        else:
            while self.flush():
                pass
            self._close_wal()

    @property
    def written_bytes(self) -> int:
        return self._wal.written_bytes

    @property
    def failed(self) -> bool:
        return self._failed

    # Called on the writer thread, or by a simulation that runs without it

    def flush(self) -> bool:
        """Writes queued submissions as one frame. Returns False if nothing was queued."""
        items: list[_Item] = []
        self._take_queued(items)
        if items:
            self._process(items)
        return bool(items)

    def idle(self, *, seal: bool = True) -> None:
        """Does the deferred work: seals the log with any deferred hard state, and runs a step of deleting segments."""
        if self._failed:
            return
        try:
            if seal:
                self._wal.seal(self._take_deferred(self._persisted_number))
            self._release_step()
        except Exception as error:
            self._fail(error)

    def _run(self) -> None:
        while not self._failed:
            with self._write_lock:
                has_idle_work = self._deferred or self._release_index or self._wal.has_space_to_free
                self._thread_sleeps = self._wal.sealed and not has_idle_work
                wait_s = None if self._thread_sleeps else self._idle_s
            try:
                items = [self._queue.get(timeout=wait_s)]
            except queue.Empty:
                with self._write_lock:
                    self.idle(seal=self._clock() - self._written_at >= self._idle_s)
                continue
            self._take_queued(items)
            with self._write_lock:
                is_open = self._process(items)
            if not is_open:
                break
        self._close_wal()

    def _take_queued(self, items: list[_Item]) -> None:
        size = 0
        while size < FRAME_BYTES_TARGET:
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                return
            items.append(item)
            if isinstance(item, _Submission) and item.batch is not None:
                size += item.batch.size

    def _process(self, items: list[_Item]) -> bool:
        """Writes the submissions in `items` as one frame. Returns False if the writer has been asked to close."""
        number, release_index, frame = 0, 0, Batch()
        for item in items:
            if isinstance(item, int):
                release_index = max(release_index, item)
            elif item is not None:
                number = item.number
                if item.batch is not None:
                    if item.batch.hard_state is not None:
                        self._hard_state_number = number
                    frame.extend(item.batch)
        try:
            if frame.parts or frame.hard_state is not None:
                sleeps_before = sleeps()
                took_s = self._append(number, frame)
                self.disk_seconds.observe(max(0.0, took_s - gil_wait_s(sleeps_before)))
            if number > self._persisted_number:  # otherwise a direct write has already reported a higher one
                self._report(self._on_persisted, number)
                self._persisted_number = number
            self._release_index = max(self._release_index, release_index)
            self._release_step()
        except Exception as error:
            self._fail(error)
        return None not in items

    def _append(self, number: int, frame: Batch) -> float:
        """Writes and syncs a frame, and returns the seconds that this took. `number` is the last submission in it."""
        frame.hard_state = self._take_deferred(number) or frame.hard_state
        began = self._clock()
        self._wal.append(frame)
        self._written_at = now = self._clock()
        self._slow_writes = self._slow_writes + 1 if now - began > DIRECT_WRITE_LATENCY_MAX_S else 0
        self.sync_seconds.observe(now - began)
        return now - began

    def _release_step(self) -> None:
        """Removes one old segment from the log, or frees part of a removed segment. While submissions are waiting, this
        happens only once every RELEASE_EVERY_FRAMES frames."""
        self._frames_since_release += 1
        has_space_to_free = self._wal.has_space_to_free
        if not (self._release_index or has_space_to_free) or (
            self._frames_since_release < RELEASE_EVERY_FRAMES and not self._queue.empty()
        ):
            return
        self._frames_since_release = 0
        if has_space_to_free:
            self._wal.free_space_step()
        elif not self._wal.release(self._release_index, limit=1):
            self._release_index = 0

    def _take_deferred(self, last_submission: int) -> HardState | None:
        """Returns the newest deferred hard state that is safe to write: its commit index refers only to entries up to
        submission `last_submission`. Returns None if there is no such hard state, or if a newer one is already
        written."""
        newest: HardState | None = None
        while self._deferred and self._deferred[0][_PREREQUISITE] <= last_submission:
            number, _, hard_state = self._deferred.popleft()
            if number > self._hard_state_number:
                newest, self._hard_state_number = hard_state, number
        return newest

    def _report(self, function: Callable[..., None], argument: object) -> None:
        try:
            self._post(function, argument)
        except RuntimeError:
            self._closed = True  # the event loop is closed, so nothing is waiting for the report

    def _fail(self, error: Exception) -> None:
        """Reports any exception, bugs included: if the thread ended silently, the member would hang."""
        self._failed = True
        failure = error if isinstance(error, WalError) else WalFailed(self._wal.directory, error)
        self._report(self._on_failure, failure)

    def _close_wal(self) -> None:
        try:
            self.idle()
            self._wal.close(seal=not self._failed)
        except WalError as error:
            self._fail(error)
