"""Two backends that commit frames to LMDB: in a separate process, or synchronously in this one.

A frame is an encoded batch of changes. Both backends use commit() from process.py, so they write the same bytes.
submit() takes the frames of one transaction. The caller must wait for the callback `committed` before it submits the
next transaction.
"""

import contextlib
import os
import queue
import select
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from kvstore import log
from kvstore.member.child_process import ChildFoundCorruption, ChildProcess
from kvstore.member.state.encoding.checksums import Damaged
from kvstore.member.state.storage import file_checksum
from kvstore.member.state.storage.disk_room import is_full
from kvstore.member.state.storage.process import (
    DAMAGED,
    OK,
    REPLY,
    SIZE,
    WORKING,
    commit,
    open_environment,
    open_tables,
)
from kvstore.member.state.storage.reader import Reader
from kvstore.shared.disk_sync import sync_directory

DATABASE: Final = "state.mdb"
SLOW_START_MS: Final = 10_000
CLOSE_TIMEOUT_S: Final = 60.0
ALIVE_CHECK_S: Final = 1.0
Committed = Callable[[int], None]
"""Receives the number of the frame that was committed."""
Failed = Callable[[Exception], None]
CallSoon = Callable[[Callable[[], None]], object]
Encode = Callable[[], bytes]
"""Returns a frame."""


class StorageFailed(Exception):
    """The storage process could not commit, or has died. Later changes are only in the write-ahead log, so the member
    must stop. The member replays the log after a restart."""


class DatabaseDamaged(StorageFailed):
    """The database is corrupt. Its intact parts can still be read."""


class Backend(Protocol):
    reader: Reader

    def submit(self, encode: Encode) -> None:
        """Starts encoding and committing a frame. `committed(number)` is called later, by poll(), by drain() or on the
        event loop. The data to encode must not change until then."""

    def poll(self) -> None:
        """Reports finished commits. Does not block."""

    def drain(self) -> None:
        """Blocks until the submitted frame is committed, and reports it. Raises StorageFailed."""

    def close(self) -> None:
        """Closes the database, after committing the submitted frame."""


@dataclass(frozen=True)
class BackendOptions:
    """The options of a backend. With `in_process`, it commits in this process instead of the storage process.
    `map_bytes` is the address space to reserve for the database. `sync` is False only in tests. The storage process
    keeps `inherit_fds` open until it exits, and releases its memory after a commit that leaves it with more than
    `retained_bytes_max`."""

    in_process: bool
    map_bytes: int
    sync: bool
    inherit_fds: tuple[int, ...] = ()
    retained_bytes_max: int = 1 << 60


OpenBackend = Callable[..., Backend]
"""open_backend(), or the simulator's function."""


class SyncBackend:
    """Commits inside submit(). For tests, the simulator and short-lived tools."""

    def __init__(
        self, path: str, options: BackendOptions, committed: Committed, *, is_whole: bool = False
    ) -> None:
        """`is_whole` skips the check of a database that is known to be intact."""
        self._env = open_environment(path, map_bytes=options.map_bytes, sync=options.sync)
        self._committed = committed
        try:
            self._tables = open_tables(self._env, create=True, is_whole=is_whole)
            self.reader = Reader(self._env, self._tables)
        except BaseException:
            self._env.close()
            raise

    def submit(self, encode: Encode) -> None:
        self._committed(commit(self._env, self._tables, memoryview(encode())))

    def poll(self) -> None:
        """Nothing to do: submit() reports its commit."""

    def drain(self) -> None:
        """Does nothing, because submit() commits synchronously."""

    def close(self) -> None:
        self.reader.close()
        self._env.close()


class ProcessBackend:
    """Commits through the storage process, using a thread to communicate with it.

    The thread encodes and sends each frame, because encoding a large frame would block the event loop for too long. It
    passes the reply to the loop with `call_soon`. `committed` and `failed` are called only on the loop's thread.
    """

    def __init__(
        self,
        path: str,
        options: BackendOptions,
        *,
        call_soon: CallSoon,
        committed: Committed,
        failed: Failed,
    ) -> None:
        self._committed = committed
        self._failed = failed
        self._call_soon = call_soon
        self._path = path
        self._channel, self._process = _start(path, options)
        try:
            self._await_open()
            self._env = open_environment(path, map_bytes=options.map_bytes, sync=options.sync, read_only=True)
            try:
                self.reader = Reader(self._env, open_tables(self._env, create=False))
            except BaseException:
                self._env.close()
                raise
        except BaseException:
            self._channel.close()
            self._process.stop()
            raise
        self._frames: queue.SimpleQueue[Encode | None] = queue.SimpleQueue()
        self._replies: queue.SimpleQueue[int | Exception] = queue.SimpleQueue()
        self._is_committing = False
        self._broken = False
        self._closed = False
        self._worker = threading.Thread(target=self._exchange_frames, name="storage", daemon=True)
        self._worker.start()

    @property
    def pid(self) -> int:
        return self._process.popen.pid

    def submit(self, encode: Encode) -> None:
        assert not self._is_committing, "a frame is under way already"
        self._is_committing = True
        self._frames.put(encode)

    def poll(self) -> None:
        """Reports finished commits. StateMachine.turn() calls this often, so it checks empty() first to avoid the cost
        of an exception."""
        while not self._closed and not self._replies.empty():  # poll() may be called after close()
            self._report(self._replies.get_nowait())

    def drain(self) -> None:
        if self._is_committing:
            self._report(self._replies.get())
        if self._broken:
            raise StorageFailed("the storage process failed")

    def close(self) -> None:
        self._closed = True
        self._frames.put(None)
        self._worker.join(CLOSE_TIMEOUT_S)  # until the submitted frame is committed
        if self._worker.is_alive():
            self._process.popen.kill()  # a hanging disk must not block the member's shutdown
            self._worker.join()
        self._channel.close()
        self._process.stop(CLOSE_TIMEOUT_S)
        self.reader.close()
        self._env.close()

    def _report(self, reply: int | Exception) -> None:
        self._is_committing = False
        if isinstance(reply, Exception):
            self._broken = True
            self._failed(reply)
        else:
            self._committed(reply)

    def _exchange_frames(self) -> None:
        """Runs on the thread: encodes and sends a frame, and receives its reply. Regularly checks that the process is
        alive."""
        while True:
            try:
                encode = self._frames.get(timeout=ALIVE_CHECK_S)
            except queue.Empty:
                if self._process.popen.poll() is None:
                    continue
                # The process has exited. Send an empty frame (bytes() returns b""), so that the code below fails and
                # reports the error.
                encode = bytes
            if encode is None:
                return
            try:
                frame = encode()
                del encode
                # If the process has exited, _reply() below raises the error.
                with contextlib.suppress(ConnectionError):
                    self._channel.sendall(SIZE.pack(len(frame)))
                    self._channel.sendall(frame)
                del frame
                reply: int | Exception = self._reply()
            except Exception as error:  # any error must stop the member
                reply = error
            self._replies.put(reply)
            with contextlib.suppress(RuntimeError):  # the loop is closed; drain() still gets the reply
                self._call_soon(self.poll)
            if isinstance(reply, Exception):
                return

    def _await_open(self) -> None:
        """Waits until the storage process has checked and opened the database. On a slow disk, this may take minutes
        for a file that was just copied."""
        poller = select.poll()
        poller.register(self._channel, select.POLLIN)
        while not poller.poll(SLOW_START_MS):
            log.warn("waiting for the disk to open the database", database=self._path)
        self._reply()

    def _reply(self) -> int:
        """Waits for the process's reply. Raises StorageFailed."""
        try:
            return _read_reply(self._channel, self._path)
        except StorageFailed as error:
            has_crashed = isinstance(self._process.stop(CLOSE_TIMEOUT_S), ChildFoundCorruption)
            if has_crashed and not is_full(os.path.dirname(self._path)):  # a full disk can cause SIGBUS too
                raise DatabaseDamaged(str(error)) from None
            raise


def _start(path: str, options: BackendOptions) -> tuple[socket.socket, ChildProcess]:
    """Starts the storage process. Raises DatabaseDamaged if the file differs from its checksum."""
    try:
        is_intact = file_checksum.is_unchanged(path)
    except Damaged as error:
        raise DatabaseDamaged(f"{path}: {error}") from None
    member_end, child_end = socket.socketpair()
    with child_end:
        arguments = (
            str(child_end.fileno()),
            path,
            str(options.map_bytes),
            str(int(options.sync)),
            str(int(is_intact)),
            str(options.retained_bytes_max),
        )
        descriptors = (child_end.fileno(), *options.inherit_fds)
        return member_end, ChildProcess(
            commit.__module__, *arguments, pass_fds=descriptors, is_service=True, is_minimal=True
        )


def _read_reply(channel: socket.socket, path: str) -> int:
    """Returns the number in the next OK reply, and logs progress reports. `path` names the database in messages. Raises
    StorageFailed."""
    status = OK
    try:
        while True:
            status, number, size = REPLY.unpack(_read(channel, REPLY.size))
            if status == OK:
                return int(number)
            text = _read(channel, size).decode(errors="replace")
            if status != WORKING:
                break
            log.info(text, percent=int(number), database=path)
    except EOFError, ConnectionError:
        text = "the storage process exited"
    if status != DAMAGED and (error_number := is_full(os.path.dirname(path))):
        text = os.strerror(error_number)
    error_type = DatabaseDamaged if status == DAMAGED else StorageFailed
    raise error_type(text if path in text else f"{path}: {text}")


def _read(channel: socket.socket, size: int) -> bytes:
    received = b""
    while len(received) < size:
        chunk = channel.recv(size - len(received))
        if not chunk:
            raise EOFError
        received += chunk
    return received


def open_backend(
    directory: str,
    options: BackendOptions,
    *,
    call_soon: CallSoon | None,
    committed: Committed,
    failed: Failed,
) -> SyncBackend | ProcessBackend:
    """Opens or creates the database in `directory`, and syncs the directory's own entry."""
    path = os.path.join(directory, DATABASE)
    if not options.in_process:
        if call_soon is None:
            raise ValueError("the storage process needs an event loop to report its commits")
        return ProcessBackend(path, options, call_soon=call_soon, committed=committed, failed=failed)
    backend = SyncBackend(path, options, committed)
    if options.sync:
        sync_directory(directory)
    return backend
