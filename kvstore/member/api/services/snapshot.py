"""etcdserverpb.Maintenance: Snapshot and Hash of this member's own state, computed by a separate process.

A snapshot contains everything that this member had applied when it was requested. It is sent while it is being created,
through a spool file, so a slow client makes that file grow but does not keep a database transaction open.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from kvstore import errors, log
from kvstore.errors import fail, status_of
from kvstore.member.api.context import Context
from kvstore.member.api.server_stream import ServerStream
from kvstore.member.snapshot.exporter import Exporter, ExportFailed, Snapshot
from kvstore.member.snapshot.spool import BLOCK_BYTES
from kvstore.member.state.encoding.protobuf import varint
from kvstore.pb.etcdserverpb_pb2 import HashRequest, HashResponse, SnapshotRequest, SnapshotResponse
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod, UnaryCall
from kvstore.shared.scheduler import Job, Scheduler
from kvstore.version import CLUSTER_VERSION

CHUNK_BYTES = 32 << 10
STREAMS_MAX = 4
STALL_S = 300.0
"""A client that reads nothing for this many seconds is disconnected, and its spool file is deleted."""
POLL_S = 0.01
_REMAINING, _BLOB = b"\x10", b"\x1a"  # tags of SnapshotResponse
_VERSION = SnapshotResponse(version=CLUSTER_VERSION).SerializeToString()


class SnapshotService:
    """Implements Snapshot and Hash, and runs one export at a time."""

    def __init__(self, context: Context, exports: Exporter | None = None) -> None:
        config = context.config
        member_dir = os.path.join(os.path.abspath(config.data_dir), "member")
        self._context = context
        self.scheduler = context.machine.scheduler
        self._exporter = exports or Exporter(
            os.path.join(member_dir, "db"),
            os.path.join(member_dir, "snap"),
            context.machine.map_bytes,
            context.machine.database.report_suspicion,
        )
        self._export_lock = asyncio.Lock()  # one export at a time, because each may use a whole core
        self.tasks: set[asyncio.Task[None]] = set()

    def methods(self) -> Methods:
        return {
            "/etcdserverpb.Maintenance/Snapshot": StreamMethod(partial(SnapshotStream, self)),
            "/etcdserverpb.Maintenance/Hash": self._context.unary(HashRequest, self.hash),
        }

    def hash(self, call: UnaryCall, request: HashRequest) -> None:
        """Hashes keys, leases, members, alarms, users and roles. Members with equal state return the same hash."""
        self.start(partial(self._hash, call))

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        """Runs `work` as a task. Raises TooManyRequests if STREAMS_MAX tasks are already running."""
        if len(self.tasks) >= STREAMS_MAX:
            raise errors.TooManyRequests
        task = asyncio.get_running_loop().create_task(work())
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    async def _hash(self, call: UnaryCall) -> None:
        try:
            await self.wait_until_durable()
            async with self._export_lock:
                try:
                    value = await self._exporter.hash()
                finally:
                    self._context.machine.database.release_dead_readers()
        except ExportFailed as error:
            call.fail(Status.INTERNAL, f"kvstore: hash: {error}")
            return
        except Exception as error:
            log.unexpected(error)
            fail(call, errors.Internal())
            return
        self._context.reply(call, HashResponse(hash=value))

    def snapshot(self) -> Snapshot:
        """Returns a new snapshot, which make() then fills. Raises ExportFailed."""
        return self._exporter.snapshot()

    async def make(self, snapshot: Snapshot) -> None:
        """Writes the contents of LMDB into `snapshot`, which can be read concurrently."""
        async with self._export_lock:
            try:
                await snapshot.make()
            finally:
                self._context.machine.database.release_dead_readers()

    async def wait_until_durable(self) -> None:
        """Waits until every entry applied so far is in LMDB, which takes at most 0.1 s on a healthy disk."""
        machine = self._context.machine
        index = machine.applied_index
        while machine.durable_index < index:
            machine.flushes.store_soon()
            await asyncio.sleep(POLL_S)


class SnapshotStream(ServerStream[SnapshotRequest]):
    """Sends one snapshot to a client, as fast as the client reads it."""

    kind = SnapshotRequest

    def __init__(self, service: SnapshotService, call: StreamCall) -> None:
        super().__init__(call)
        self._service = service
        self._task: asyncio.Task[None] | None = None
        self._drained = asyncio.Event()

    def begin(self, request: SnapshotRequest) -> None:
        if self._task is None:
            self._task = self._service.start(self._run)

    def cancelled(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def drained(self) -> None:
        self._drained.set()

    async def _run(self) -> None:
        try:
            snapshot = self._service.snapshot()
            await self._service.wait_until_durable()
            export_task = asyncio.create_task(self._service.make(snapshot))
            try:
                size = await snapshot.size()
                log.info("sending a database snapshot to a client", bytes=size)
                await self._send(snapshot, size)
                self._call.finish()
                log.info("sent a database snapshot to a client", bytes=size)
            finally:
                export_task.cancel()
                await asyncio.wait((export_task,))
                snapshot.close()
        except TimeoutError:  # raised by _wait_until_drained()
            log.warn("a client has stopped reading its database snapshot", stalled_s=STALL_S)
            self._call.finish(Status.DEADLINE_EXCEEDED, "kvstore: snapshot: the client has stopped reading")
        except ExportFailed as error:
            log.warn("a database snapshot failed", error=str(error))
            self._call.finish(Status.INTERNAL, f"kvstore: snapshot: {error}")
        except Exception as error:
            log.unexpected(error)
            self._call.finish(*status_of(errors.Internal()))

    async def _send(self, snapshot: Snapshot, size: int) -> None:
        for remaining in range(size, 0, -BLOCK_BYTES):
            self._call.send_all(await _read_block(snapshot, remaining))
            await self._wait_until_drained()
        digest = await snapshot.digest()
        self._call.send(_encode_prefix(0, len(digest)) + digest + _VERSION)

    async def _wait_until_drained(self) -> None:
        """Lets other work run, and waits until the client has read what was sent. Raises TimeoutError."""
        self._drained.clear()
        await _wait_for_turn(self._service.scheduler)  # also lets the connection write
        if self._call.buffered_bytes:
            async with asyncio.timeout(STALL_S):
                await self._drained.wait()


async def _wait_for_turn(scheduler: Scheduler) -> None:
    """Returns in a later event-loop iteration, when the scheduler has reached the caller's place in its queue."""
    reached = asyncio.Event()
    scheduler.start(_empty_job(), on_end=reached.set, defer=True)
    await reached.wait()


def _empty_job() -> Job[None]:
    yield from ()


async def _read_block(snapshot: Snapshot, remaining: int) -> list[bytearray]:
    """Reads the next block into encoded SnapshotResponses. `remaining` is the number of bytes not yet sent."""
    messages, blobs = [], []
    end = max(remaining - BLOCK_BYTES, 0)
    while remaining > end:
        size = min(CHUNK_BYTES, remaining - end)
        remaining -= size
        head = _encode_prefix(remaining, size)
        message = bytearray(len(head) + size + len(_VERSION))
        message[: len(head)], message[len(head) + size :] = head, _VERSION
        messages.append(message)
        blobs.append(memoryview(message)[len(head) : len(head) + size])
    await snapshot.read(blobs)
    return messages


def _encode_prefix(remaining: int, blob_bytes: int) -> bytes:
    """Encodes the part of a SnapshotResponse that precedes its blob. It has no header, as in etcd."""
    return b"".join((_REMAINING, varint(remaining), _BLOB, varint(blob_bytes)))
