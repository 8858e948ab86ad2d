"""Shrinks the database file while the member keeps serving.

    suspend flushes ─► a child process copies and verifies the file ─► rename ─► switch readers ─► resume flushes

To the rest of the member, this looks like one slow commit: new changes stay in the write-ahead log and the write
buffer, and writes wait only if that buffer fills up. The rename is atomic and both files hold the same state, so the
member may crash at any point.
"""

import asyncio
import os
from collections.abc import Callable
from typing import Final

from kvstore import errors, log
from kvstore.member.child_process import ChildFailed, ChildFoundCorruption, run_child
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage import file_checksum, snapshot

COMMIT_POLL_S: Final = 0.005
SPARE_BYTES: Final = 64 << 20
"""The disk space that must remain for the write-ahead log while the copy exists."""

Done = Callable[[errors.StoreError | None], None]


class Defragmenter:
    """Replaces the database file with a defragmented copy on request."""

    def __init__(
        self,
        machine: StateMachine,
        directory: str,
        replacing: asyncio.Lock,
        on_failure: Callable[[Exception], None],
    ) -> None:
        """`directory` holds the copy, and is emptied at each start. `replacing` is the lock that any task must hold to
        replace the database file. `on_failure` is called if the replacement fails halfway; the member must then
        stop."""
        self._machine = machine
        self._directory = directory
        self._replacement_lock = replacing
        self._on_failure = on_failure
        self._waiting: list[Done] = []
        self._task: asyncio.Task[None] | None = None
        self._copy_task: asyncio.Task[None] | None = None
        self._is_closed = False

    def request(self, done: Done) -> None:
        """Defragments the database, then calls `done` with the error or None. Requests that arrive during a run share
        the next run. A run continues if its client disconnects, as in etcd."""
        self._waiting.append(done)
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._serve())

    async def close(self) -> None:
        """Cancels a copy in progress, but waits for a replacement that has begun."""
        self._is_closed = True
        if self._copy_task is not None:
            self._copy_task.cancel()
        if self._task is not None:
            await self._task

    async def _serve(self) -> None:
        while self._waiting:
            waiting, self._waiting = self._waiting, []
            failure: errors.StoreError | None = None
            try:
                await self._defragment()
            except errors.StoreError as error:
                log.warn("defragmentation failed", error=error.text)
                failure = error
            except Exception as error:
                self._on_failure(error)
                failure = errors.Internal()
            for done in waiting:
                done(failure)

    async def _defragment(self) -> None:
        """Raises StoreError if the database is unchanged. Any other exception leaves the database in an unknown
        state."""
        loop, machine = asyncio.get_running_loop(), self._machine
        # The process ID keeps this file apart from that of a killed member's child, which may still be running.
        path = os.path.join(self._directory, f"defrag-{os.getpid()}.db")
        async with self._replacement_lock:
            if self._is_closed:
                raise errors.Stopped
            started_at, bytes_before = loop.time(), os.path.getsize(machine.database.path)
            log.info("defragmenting the database", database=machine.database.path, bytes=bytes_before)
            machine.storage.is_suspended = True
            try:
                self._copy_task = loop.create_task(self._copy(path))
                try:
                    await self._copy_task
                except (errors.StoreError, asyncio.CancelledError) as error:
                    await loop.run_in_executor(None, snapshot.discard, path)
                    raise error if isinstance(error, errors.StoreError) else errors.Stopped from None
                replacement = await loop.run_in_executor(
                    None, machine.database.open_defragmented, path, machine.durable_index
                )
                close_old_database = machine.switch_to_defragmented(replacement)
                bytes_after = os.path.getsize(machine.database.path)
            finally:
                machine.storage.is_suspended = False
                machine.wake()
        await loop.run_in_executor(None, close_old_database)
        took_s = loop.time() - started_at
        machine.meter.defragment_seconds.observe(took_s)
        log.info("defragmented the database", bytes=bytes_after, took=f"{took_s:.3f}s")

    async def _copy(self, path: str) -> None:
        """Writes a verified copy of the database to `path`. Raises DefragmentationFailed."""
        machine = self._machine
        while machine.storage.is_committing:  # noqa: ASYNC110
            await asyncio.sleep(COMMIT_POLL_S)
        try:
            disk = os.statvfs(self._directory)
            needed_bytes, free_bytes = machine.space.stored_bytes + SPARE_BYTES, disk.f_bavail * disk.f_frsize
            if needed_bytes > free_bytes:
                raise errors.DefragmentationFailed(
                    f"it needs {needed_bytes >> 20} MiB of disk space for a copy, but only "
                    f"{free_bytes >> 20} MiB are free. The member still reuses the free space inside the file"
                )
            await run_child("kvstore.member.state.storage.repack_process", machine.database.path, path)
        except (ChildFailed, OSError) as error:
            if isinstance(error, ChildFoundCorruption):
                machine.database.report_suspicion()
            raise errors.DefragmentationFailed(str(error)) from None
        # The child has verified every record, so the new storage process need not do that again.
        await asyncio.get_running_loop().run_in_executor(None, file_checksum.store, path)
