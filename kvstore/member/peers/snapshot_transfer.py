"""Transfers a snapshot's file from the leader to a follower, on a separate connection so as not to delay heartbeats.

    sender: SNAPSHOT_BEGIN(InstallSnapshot, size, number)       SNAPSHOT_CHUNK*  SNAPSHOT_END(CRC-32 of the data)
    receiver:                              SNAPSHOT_RESUME(offset)    SNAPSHOT_RESULT("" or an error)

The sender dials if it can, and otherwise invites the receiver to dial (PeerTransport.connect()). If the connection
breaks, the receiver keeps the partial file for a minute, and a retry with the same file number resumes the transfer.
The transfer rate is limited so that a snapshot does not slow down log replication.

The receiver writes to a temporary file, checks length and CRC, syncs, renames, and syncs the directory. Then it
confirms the snapshot and passes the message on to raft. Files are read and written on executor threads. A receiver with
a slow disk stops reading the socket, so the sender waits.
"""

import asyncio
import contextlib
import os
import zlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from random import SystemRandom
from typing import Final

from kvstore import log
from kvstore.member.large_files import delete
from kvstore.member.peers import protocol
from kvstore.member.peers.connection import Channel, Connection, PeerRefused
from kvstore.member.peers.protocol import Frame, PeerProtocolError
from kvstore.member.wal.disk import Disk
from kvstore.pb.internal_pb2 import PeerHello
from kvstore.shared.meters import PeerMeter
from raft.messages import InstallSnapshot

CHUNK_BYTES: Final = 256 << 10
PROGRESS_TIMEOUT_S: Final = 30.0  # the longest wait for any progress, or for the final result
SNAPSHOT_BYTES_MAX: Final = 1 << 40
ATTEMPTS: Final = 5
# The bytes between two syncs. One large final sync would stall other disk writers.
SYNC_INTERVAL_BYTES: Final = 8 << 20
RETRY_S: Final = 0.1  # doubled with each attempt
PARTIAL_KEPT_S: Final = 60.0
_UNWRITTEN_BYTES_MAX: Final = 4 << 20  # above this backlog, the receiver stops reading the socket

OnSnapshot = Callable[[int, InstallSnapshot, str], None]
Connect = Callable[[PeerHello], Awaitable[Connection]]


class SnapshotFailed(Exception):
    """The snapshot did not arrive, or its arrival was not confirmed. It is safe to send it again."""


@dataclass(slots=True)
class _IncomingFile:
    """The state of a snapshot file that is being received."""

    message: InstallSnapshot
    size: int
    number: int
    path: str  # the temporary path, used until the file is complete
    handle: int = -1
    written: int = 0
    crc: int = 0


class SnapshotTransfers:
    """Sends and receives snapshots: at most one to, and one from, each other member at a time."""

    def __init__(
        self,
        *,
        self_id: int,
        directory: str,
        disk: Disk,
        on_snapshot: OnSnapshot,
        meter: Callable[[int], PeerMeter] = lambda node_id: PeerMeter(),
        progress_timeout_s: float = PROGRESS_TIMEOUT_S,
        bytes_per_s: float = 0.0,
    ) -> None:
        """Received snapshots are stored as {index}-{term}.snapshot in `directory`, which must exist.
        `on_snapshot(from_id, message, path)` is called on the event loop when such a file is durable, and is
        responsible for deleting the file.

        `meter` returns the meter for a member ID. `bytes_per_s` limits the rate of each outgoing snapshot, and 0 means
        no limit."""
        self.self_id = self_id
        self.directory = directory
        self.disk = disk
        self.on_snapshot = on_snapshot
        self.progress_timeout_s = progress_timeout_s
        self.bytes_per_s = bytes_per_s
        self.meter = meter
        self._sending: set[int] = set()
        self._partial_files: dict[int, tuple[_IncomingFile, asyncio.TimerHandle]] = {}
        """The partial files of interrupted transfers and their expiry timers, by sender."""
        self._next_number = SystemRandom().getrandbits(62)
        self.receiving: dict[int, _Receiver] = {}
        self.tasks: set[asyncio.Future[None]] = set()
        self.count = 0  # the number of received files, which makes their temporary names unique

    def channel(self, hello: PeerHello, transport: asyncio.Transport) -> Channel:
        """Returns the receiving channel for a new connection (PeerCallbacks.snapshot_channel)."""
        previous = self.receiving.get(hello.from_id)
        if previous is not None:
            previous.fail("another snapshot came from the same member")
        receiver = self.receiving[hello.from_id] = _Receiver(self, hello.from_id, transport)
        return receiver

    async def close(self) -> None:
        """Aborts the incoming transfers. Outgoing transfers end with the tasks that called send()."""
        for receiver in list(self.receiving.values()):
            receiver.fail("the member is stopping")
        for from_id in list(self._partial_files):
            self._drop(from_id)
        if self.tasks:
            await asyncio.wait(self.tasks)

    async def send(self, connect: Connect, hello: PeerHello, message: InstallSnapshot, path: str) -> None:
        """Sends a snapshot, and returns when it is durable on the other member. Raises SnapshotFailed.

        `connect` is PeerTransport.connect, and `hello` is the result of PeerTransport.hello(to_id, "snapshot")."""
        if hello.to_id in self._sending:
            raise SnapshotFailed(f"another snapshot is being sent to {hello.to_id:x}")
        self._sending.add(hello.to_id)
        meter, loop = self.meter(hello.to_id).snapshots_sent, asyncio.get_running_loop()
        meter.in_flight += 1
        started, has_arrived = loop.time(), False
        try:
            await self._send(connect, hello, message, path)
            has_arrived = True
        finally:
            meter.ended(has_arrived, loop.time() - started)
            self._sending.discard(hello.to_id)

    async def _send(self, connect: Connect, hello: PeerHello, message: InstallSnapshot, path: str) -> None:
        self._next_number += 1
        number = self._next_number
        for attempt in range(1, ATTEMPTS + 1):
            try:
                await _Sender(self, await connect(hello), message, path, number).run()
                return
            except PeerRefused as refusal:
                raise SnapshotFailed(str(refusal)) from None
            except (OSError, TimeoutError, PeerProtocolError, ValueError) as error:
                if attempt == ATTEMPTS:
                    text = f"snapshot {message.meta} to {hello.to_id:x}: {error!r}"
                    raise SnapshotFailed(text) from error
            await asyncio.sleep(RETRY_S * 2**attempt)

    def begin(self, from_id: int, message: InstallSnapshot, size: int, number: int) -> _IncomingFile:
        """Returns the kept partial file if it matches `number` and `size`. Otherwise discards that file and returns a
        new one."""
        if from_id in self._partial_files:
            file, timer = self._partial_files[from_id]
            if (file.number, file.size) == (number, size):
                timer.cancel()
                del self._partial_files[from_id]
                return file
            self._drop(from_id)
        self.count += 1
        name = f"{message.meta.index:016x}-{message.meta.term:016x}-{self.count}.snapshot.tmp"
        return _IncomingFile(message, size, number, os.path.join(self.directory, name))

    def keep(self, from_id: int, file: _IncomingFile) -> None:
        """Keeps a partial file for PARTIAL_KEPT_S, so that a retry can resume it."""
        self._drop(from_id)
        timer = asyncio.get_running_loop().call_later(PARTIAL_KEPT_S, self._drop, from_id)
        self._partial_files[from_id] = file, timer

    def _drop(self, from_id: int) -> None:
        if from_id in self._partial_files:
            file, timer = self._partial_files.pop(from_id)
            timer.cancel()
            self.discard(file)

    def discard(self, file: _IncomingFile) -> asyncio.Future[None]:
        """Closes and deletes a partial file on an executor thread."""

        def close_and_delete() -> None:
            self.disk.close(file.handle)
            with contextlib.suppress(OSError):
                delete(file.path)

        work = asyncio.get_running_loop().run_in_executor(None, close_and_delete)
        self.tasks.add(work)
        work.add_done_callback(self.tasks.discard)
        return work


class _Sender:
    """The channel that sends one snapshot."""

    frame_bytes_max = 1 << 10

    def __init__(
        self,
        transfers: SnapshotTransfers,
        connection: Connection,
        message: InstallSnapshot,
        path: str,
        number: int,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._connection = connection
        self._number = number
        self._bytes_per_s = transfers.bytes_per_s
        self._timeout_s = transfers.progress_timeout_s
        self._message = message
        self._path = path
        self._resume: asyncio.Future[int] = loop.create_future()
        self._result: asyncio.Future[str] = loop.create_future()

    def opened(self) -> None: ...

    def received(self, frames: list[Frame]) -> None:
        for frame in frames:
            if frame.kind == protocol.SNAPSHOT_RESUME and not self._resume.done():
                self._resume.set_result(protocol.decode_number(frame, 8))
            elif not self._result.done():
                self._result.set_result(protocol.decode_snapshot_result(frame))
                if not self._resume.done():  # the receiver has rejected the snapshot; run() raises the reason
                    self._resume.set_result(0)

    def lost(self) -> None:
        for future in (self._resume, self._result):
            if not future.done():
                future.set_exception(ConnectionResetError("closed before the result"))
                future.exception()  # marks it as retrieved, because run() may not await this future

    async def run(self) -> None:
        self._connection.open(self)
        try:
            await self._send_file()
            async with asyncio.timeout(self._timeout_s):
                reason = await asyncio.shield(self._result)
            if reason:
                raise SnapshotFailed(f"snapshot {self._message.meta} to {self._message.to:x}: {reason}")
        finally:
            self._connection.abort()

    async def _send_file(self) -> None:
        loop, transport = asyncio.get_running_loop(), self._connection.transport
        assert transport is not None, "connected without a transport"
        transport.set_write_buffer_limits(high=4 * CHUNK_BYTES)
        file = await loop.run_in_executor(None, os.open, self._path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            size = os.fstat(file).st_size
            transport.write(protocol.encode_snapshot_begin(self._message, size, self._number))
            async with asyncio.timeout(self._timeout_s):
                resume_at = await asyncio.shield(self._resume)
            if resume_at > size:
                raise PeerProtocolError(
                    f"the receiver asks for byte {resume_at} of a snapshot of {size} bytes"
                )
            sent_bytes, started = resume_at, loop.time()
            crc = await loop.run_in_executor(None, _crc_of, file, resume_at)
            while sent_bytes < size and not self._result.done():
                if self._bytes_per_s:
                    ahead_s = (sent_bytes - resume_at) / self._bytes_per_s - (loop.time() - started)
                    if ahead_s > 0:
                        await asyncio.sleep(ahead_s)
                chunk = await loop.run_in_executor(
                    None, os.pread, file, min(CHUNK_BYTES, size - sent_bytes), sent_bytes
                )
                if not chunk:
                    raise OSError(f"{self._path} ends at byte {sent_bytes} of {size}")
                crc = zlib.crc32(chunk, crc)
                sent_bytes += len(chunk)
                transport.write(protocol.encode_frame(protocol.SNAPSHOT_CHUNK, chunk))
                async with asyncio.timeout(self._timeout_s):
                    await self._connection.drain()
            transport.write(protocol.encode_snapshot_end(crc))
        finally:
            os.close(file)


def _crc_of(file: int, size: int) -> int:
    """Returns the CRC-32 of the first `size` bytes of a file."""
    crc = offset = 0
    while offset < size:
        chunk = os.pread(file, min(1 << 22, size - offset), offset)
        if not chunk:
            raise OSError(f"the file ends at byte {offset} of {size}")
        crc, offset = zlib.crc32(chunk, crc), offset + len(chunk)
    return crc


class _Receiver:
    """The channel that receives one snapshot, with a task that writes the file."""

    frame_bytes_max = 2 * CHUNK_BYTES

    def __init__(self, transfers: SnapshotTransfers, from_id: int, transport: asyncio.Transport) -> None:
        self._transfers = transfers
        self._from_id = from_id
        self._transport = transport
        self._file: _IncomingFile | None = None  # None until the first frame arrives
        self._received_bytes = 0
        self._chunks: list[bytes] = []  # received but not yet written
        self._expected_crc: int | None = None
        self._failure = ""
        self._is_lost = False
        self._wake = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._timeout = loop.call_later(transfers.progress_timeout_s, self.fail, "no progress")
        self._paused = False
        self._finished = False  # the result is sent, and further frames are ignored
        self._started = loop.time()
        self._meter = transfers.meter(from_id).snapshots_received
        self._meter.in_flight += 1
        task = loop.create_task(self._store(), name=f"snapshot from {from_id:x}")
        transfers.tasks.add(task)
        task.add_done_callback(transfers.tasks.discard)

    def opened(self) -> None: ...

    def received(self, frames: list[Frame]) -> None:
        if self._finished:
            return
        for frame in frames:
            if self._expected_crc is not None:
                raise PeerProtocolError("frames after the end of a snapshot")
            if self._file is None and frame.kind == protocol.SNAPSHOT_BEGIN:
                self._begin(frame)
            elif self._file is not None and frame.kind == protocol.SNAPSHOT_CHUNK:
                self._chunks.append(frame.body)
                self._received_bytes += frame.end - frame.start
            elif self._file is not None and frame.kind == protocol.SNAPSHOT_END:
                self._expected_crc = protocol.decode_number(frame, 4)
            else:
                raise PeerProtocolError(f"unexpected frame kind {frame.kind} in a snapshot")
        if self._file is not None:
            if self._received_bytes > self._file.size:
                raise PeerProtocolError(f"received more than the snapshot's {self._file.size} bytes")
            if self._received_bytes - self._file.written > _UNWRITTEN_BYTES_MAX and not self._paused:
                self._paused = True
                self._transport.pause_reading()
        self._timeout.cancel()
        loop = asyncio.get_running_loop()
        self._timeout = loop.call_later(self._transfers.progress_timeout_s, self.fail, "no progress")
        self._wake.set()

    def _begin(self, frame: Frame) -> None:
        transfers, from_id = self._transfers, self._from_id
        message, size, number = protocol.decode_snapshot_begin(frame, sender=from_id, to=transfers.self_id)
        if size > SNAPSHOT_BYTES_MAX:
            raise PeerProtocolError(f"a snapshot of {size} bytes is too large")
        self._file = transfers.begin(from_id, message, size, number)
        self._received_bytes = resume_at = self._file.written
        self._transport.write(protocol.encode_snapshot_resume(resume_at))
        index = message.meta.index
        log.info(
            "receiving a snapshot",
            remote_peer_id=f"{from_id:x}",
            index=index,
            bytes=size,
            resumed_at=resume_at,
        )

    def fail(self, reason: str) -> None:
        self._failure = self._failure or reason
        self._wake.set()

    def lost(self) -> None:
        self._timeout.cancel()
        self._is_lost = not self._failure
        self.fail("the connection was lost")

    async def _store(self) -> None:
        """Writes the file as it arrives, then sends the result and passes a complete snapshot to `on_snapshot`."""
        try:
            file, path = await self._store_all()
        except Exception as error:  # the transfer must finish, or the member cannot receive another snapshot
            if not isinstance(error, OSError | PeerProtocolError):
                log.unexpected(error)
            if self._file is not None and self._file.handle >= 0:
                if self._is_lost and isinstance(error, PeerProtocolError):
                    self._transfers.keep(self._from_id, self._file)
                else:
                    await self._transfers.discard(self._file)
            self._finish(str(error))
            return
        self._finish("")
        self._transfers.on_snapshot(self._from_id, file.message, path)

    async def _store_all(self) -> tuple[_IncomingFile, str]:
        """Writes chunks until the snapshot is complete and verified. Returns the file and its final path."""
        loop, disk = asyncio.get_running_loop(), self._transfers.disk
        while True:
            await self._wake.wait()
            self._wake.clear()
            if self._failure:
                raise PeerProtocolError(self._failure)
            file, chunks, self._chunks = self._file, self._chunks, []
            if file is None:
                continue
            if file.handle < 0:
                file.handle = await loop.run_in_executor(None, partial(disk.open, file.path, create=True))
            if chunks:
                await loop.run_in_executor(None, self._write, file, chunks)
                if self._paused and not self._transport.is_closing():
                    self._paused = False
                    self._transport.resume_reading()
            if self._expected_crc is not None and not self._chunks:
                break
        if file.written != file.size or file.crc != self._expected_crc:
            raise PeerProtocolError(
                f"the snapshot was corrupted in transfer: {file.written} of {file.size} bytes, CRC {file.crc:08x}"
            )
        return file, await loop.run_in_executor(None, self._complete, file)

    def _write(self, file: _IncomingFile, chunks: list[bytes]) -> None:
        data = b"".join(chunks)
        self._transfers.disk.write(file.handle, [data], offset=file.written)
        file.crc = zlib.crc32(data, file.crc)
        written_before, file.written = file.written, file.written + len(data)
        if written_before // SYNC_INTERVAL_BYTES != file.written // SYNC_INTERVAL_BYTES:
            self._transfers.disk.fdatasync(file.handle)

    def _complete(self, file: _IncomingFile) -> str:
        """Gives the file its final name, durably, and returns its path."""
        disk, meta = self._transfers.disk, file.message.meta
        disk.fsync(file.handle)
        disk.close(file.handle)
        file.handle = -1
        path = os.path.join(self._transfers.directory, f"{meta.index:016x}-{meta.term:016x}.snapshot")
        disk.rename(file.path, path)
        disk.fsync_directory(self._transfers.directory)
        return path

    def _finish(self, reason: str) -> None:
        self._timeout.cancel()
        self._meter.ended(not reason, asyncio.get_running_loop().time() - self._started)
        if reason:
            log.warn("receiving a snapshot failed", remote_peer_id=f"{self._from_id:x}", error=reason)
        if self._transfers.receiving.get(self._from_id) is self:
            del self._transfers.receiving[self._from_id]
        if self._transport.is_closing():
            return
        self._transport.write(protocol.encode_snapshot_result(reason))
        if not reason:
            self._transport.close()
            return
        # Closing with unread chunks would reset the connection, and the sender might not get the reason. So keep
        # reading until the sender has seen the result and closed the connection.
        self._finished = True
        if self._paused:
            self._transport.resume_reading()
        loop = asyncio.get_running_loop()
        self._timeout = loop.call_later(self._transfers.progress_timeout_s, self._transport.abort)
