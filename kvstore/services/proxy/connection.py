"""A connection to a client or an instance: a byte stream with flow control in both directions and a read deadline.

asyncio's streams with asyncio.timeout() would create and cancel a timer for each read. Here a deadline is only a
number, and each connection has one timer. If the timer fires and the deadline has since been extended, the timer is
restarted.

Small writes wait for the next iteration of the event loop. Under load, the system calls of all connections then run
back to back, which costs much less CPU time than alternating between them and the processing of requests.

Progress in sending is what the peer has acknowledged. The kernel buffers megabytes, so a slow peer can receive data for
minutes before the socket becomes writable again. The kernel is asked only after a wait, or while the proxy stops.
"""

import asyncio
import contextlib
import copy
import fcntl
import math
import os
import socket
import sys
import termios
from collections.abc import Callable
from typing import Final, cast

READ_AHEAD_BYTES: Final = 64 * 1024  # reading from the socket pauses when more than this is buffered
BATCH_BYTES: Final = 16 * 1024  # larger batches are written immediately, so that flow control applies
CONNECTION_BYTES: Final = 16 * 1024  # estimated memory of a client's connection with a small request
STALLED_BYTES: Final = READ_AHEAD_BYTES + 256 * 1024  # the most that a paused connection has buffered
DELIVERY_POLL_S: Final = 0.02  # the time between two checks of a connection that awaits delivery
ACKNOWLEDGMENT_S: Final = 2.0  # after this time without progress, delivery is left to the kernel
_READ_BUFFER: Final = memoryview(bytearray(256_000))  # shared, because each read is copied immediately
_IS_MACOS: Final = os.uname().sysname == "Darwin"
_SO_NWRITE: Final = 0x1024  # macOS's equivalent of TIOCOUTQ


def progress_check_s(timeout_s: float) -> float:
    """Returns the seconds between two checks for progress, which is also how late a timeout may be noticed."""
    return min(timeout_s / 4, 1.0)


class Connection(asyncio.BufferedProtocol):
    """One task may read while another writes. Readers consume `buffer` and call receive() when they need more."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.received_bytes = 0
        self.carrier: Connection | None = None  # the HTTP/2 connection, if this is one of its streams
        self.sent_bytes = 0  # passed to the transport
        self.message_bytes = 0  # memory of the current HTTP message's head and body, outside `buffer`
        self.is_ended = False  # whether nothing more will be added to the buffer
        self.on_end: Callable[[], object] | None = None  # called once, when is_ended becomes true
        self.relay: Callable[[bytes], bool] | None = None  # returns True if it consumed new data
        self.consumer: Connection | None = None  # the HTTP/2 stream whose budget limits the reads
        self.is_pooled = False  # any data, or the deadline, closes a pooled connection
        # While a client waits, client.py sends the first bytes of the response, which are always the same, to detect a
        # disconnection. The next write() skips this many bytes.
        self.sent_ahead = 0
        self.streaming_since = math.inf  # the event loop's time when a client's streamed response began
        # When the uploads of an HTTP/2 stream's connection last progressed, as time.monotonic(). A client may send
        # its bodies one after another.
        self.uploads_progressed_at = -math.inf
        self.is_evicted = False  # whether a client's idle connection is closing to free its memory
        self.has_responded = False  # whether a client's first request has been answered
        # Ends a client's event stream or WebSocket cleanly. It is None during any other response.
        self.end_stream: Callable[[], None] | None = None
        # Makes close() wait for the kernel's buffer too. That buffer is lost if the peer sends anything to the closed
        # socket, or if the proxy's container exits.
        self.awaits_delivery = False
        # The idle connection to an instance on which this client has logged in, and the ID of that instance.
        self.private_connection: Connection | None = None
        self.private_instance_id = ""
        self._delivered_bytes = 0  # at the last call of stalled_s()
        self._stalled_since = math.inf
        self._loop = asyncio.get_running_loop()
        self._error: Exception | None = None
        self._readable: asyncio.Future[None] | None = None
        self._writable = asyncio.Event()
        self._writable.set()
        self._batch: list[bytes | bytearray] = []
        self._batch_bytes = 0
        self._is_paused = False
        self._is_lost = False
        self._deadline = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._close_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass

    def get_buffer(self, sizehint: int) -> memoryview:
        return _READ_BUFFER if self.consumer is None else _READ_BUFFER[: self.consumer.read_bytes()]

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(_READ_BUFFER[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        if self.relay is None or self.buffer or not self.relay(data):
            self.buffer += data
        self.received_bytes += len(data)
        if self.consumer is None:
            is_full = len(self.buffer) > READ_AHEAD_BYTES or len(data) > READ_AHEAD_BYTES
        else:
            is_full = self.consumer.charge(len(self.buffer))
        if self.is_pooled:
            self.abort()
        elif is_full and not self._is_paused:
            self._is_paused = True
            self.transport.pause_reading()
        self._wake()

    def eof_received(self) -> bool:
        """Returns whether the connection stays open for writing."""
        self.end(None)
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self.end(exc)
        self._writable.set()
        if self._timer is not None:
            self._timer.cancel()
        if self._close_timer is not None:
            self._close_timer.cancel()
        if self.private_connection is not None:
            self.private_connection.abort()

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def end(self, error: Exception | None) -> None:
        """Ends the input. Once the buffer is consumed, receive() raises `error`, or reports the end if it is None."""
        self.flush()  # the transport may be closed next
        if not self.is_ended:
            self.is_ended, self._error = True, error
            self._wake()
            if self.on_end is not None:
                self.on_end()
                self.on_end = None

    def set_timeout(self, timeout_s: float) -> None:
        """Sets the deadline of the current and all later calls of receive(). math.inf removes it."""
        self._deadline = self._loop.time() + timeout_s
        if self._deadline < self._timer_at and not self.is_ended:
            self._start_timer()

    async def receive(self) -> bool:
        """Waits for more data, and returns False at the end of the input. Raises OSError, such as TimeoutError."""
        received_before = self.received_bytes
        while self.received_bytes == received_before:
            if self.is_ended:
                if self._error is not None:
                    # A traceback on the stored error would keep the request of an aborted connection in a reference
                    # cycle, where it does not count toward the memory limit.
                    raise copy.copy(self._error) if isinstance(self._error, OSError) else self._error
                return False
            if self._timer is None and self._deadline != math.inf:
                raise TimeoutError("timed out")
            self._readable = self._loop.create_future()
            self.resume_reading()
            await self._readable
        return True

    def resume_reading(self) -> None:
        if self._is_paused and not self.transport.is_closing():
            self._is_paused = False
            self.transport.resume_reading()

    def release_upload(self) -> None:
        """Stops counting the memory of a request's body, which the proxy has forwarded completely."""
        self.resume_reading()  # A paused connection counts as stalled.

    def take(self, count: int) -> bytearray:
        """Removes and returns at most `count` bytes of the buffer."""
        data = self.buffer[:count]
        del self.buffer[:count]
        return data

    def write(self, data: bytes | bytearray) -> None:
        """Discards the data if the connection is closed. drain() reports that."""
        if self.sent_ahead:
            data, self.sent_ahead = data[self.sent_ahead :], 0
        if data:
            self.send([data])

    def send(self, parts: list[bytes | bytearray]) -> None:
        """Sends bytes unchanged, at the latest in the next iteration of the event loop."""
        is_scheduled = bool(self._batch)
        for part in parts:
            self._batch.append(part)
            self._batch_bytes += len(part)
        if self._batch_bytes > BATCH_BYTES:
            self.flush()
        elif not is_scheduled:
            self._loop.call_soon(self.flush)

    def unsent_bytes(self) -> int:
        """Returns how many written bytes the kernel has not accepted yet."""
        return self._batch_bytes + self.transport.get_write_buffer_size()

    def delivered_bytes(self) -> int:
        """Returns how many bytes the peer has acknowledged. This costs a system call."""
        if self._is_lost:
            return self.sent_bytes
        return self.sent_bytes - self.transport.get_write_buffer_size() - _queued_bytes(self.transport)

    def stalled_s(self) -> float:
        """Returns the seconds since a call of this method last saw progress, or -inf if the peer has everything."""
        now = self._loop.time()
        if self._delivered_bytes != self.sent_bytes:
            delivered = self.delivered_bytes()
            if delivered == self.sent_bytes:
                self._stalled_since = math.inf
            elif delivered != self._delivered_bytes or self._stalled_since == math.inf:
                self._stalled_since = now
            self._delivered_bytes = delivered
        return now - self._stalled_since

    def is_delivering(self) -> bool:
        """Returns whether written data is still in this process, or is making progress from the kernel to the peer."""
        return self.unsent_bytes() > 0 or 0 <= self.stalled_s() < ACKNOWLEDGMENT_S

    def is_broken(self) -> bool:
        """Returns whether the connection was closed or reset. A peer that has only stopped sending can still read."""
        return self._is_lost or self._error is not None

    def is_writable(self) -> bool:
        """Returns whether drain() would return without waiting."""
        return self._writable.is_set()

    def write_eof(self) -> None:
        """Closes the sending side."""
        self.flush()
        if not self.transport.is_closing():
            try:
                self.transport.write_eof()
            except OSError:  # The peer has reset the connection, and the event loop has not noticed yet.
                self.transport.abort()

    async def drain(self, timeout_s: float | None = None) -> None:
        """Waits until the peer accepts more data. Raises OSError, which is a TimeoutError if the peer has received
        nothing for `timeout_s`."""
        while not self._writable.is_set():
            try:
                async with asyncio.timeout(None if timeout_s is None else progress_check_s(timeout_s)):
                    await self._writable.wait()
            except TimeoutError:
                if timeout_s is not None and self.stalled_s() >= timeout_s:
                    raise
        if self.transport.is_closing():
            raise ConnectionResetError("the connection is closed")

    def close(self, timeout_s: float) -> None:
        """Closes the connection when the peer has the remaining data, or has received nothing for `timeout_s`."""
        if not self._is_lost:
            self.flush()
            self._continue_closing(timeout_s)

    def _continue_closing(self, timeout_s: float) -> None:
        if self._close_timer is not None:
            self._close_timer.cancel()
        is_deferred = self.awaits_delivery and self.is_delivering()
        if is_deferred or self.transport.get_write_buffer_size():
            if self.stalled_s() >= timeout_s:
                self._close_timer = self._loop.call_later(0, self.abort)
            else:
                delay_s = DELIVERY_POLL_S if is_deferred else progress_check_s(timeout_s)
                self._close_timer = self._loop.call_later(delay_s, self._continue_closing, timeout_s)
        if not is_deferred and not self.transport.is_closing():
            self.transport.close()

    def abort(self) -> None:
        self.end(ConnectionAbortedError("the connection is closed"))
        if not self._is_lost:
            self.transport.abort()

    def probe_peer(self) -> None:
        """Turns on TCP keepalive, which closes the connection about a minute after its peer has vanished."""
        transport = (self.carrier or self).transport
        if not transport.is_closing() and (sock := transport.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for name, value in (("TCP_KEEPIDLE", 15), ("TCP_KEEPINTVL", 15), ("TCP_KEEPCNT", 4)):
                    if hasattr(socket, name):  # macOS lacks the first.
                        sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def streams(self) -> list[Connection]:
        """Returns the open streams of a client's HTTP/2 connection."""
        return []

    def idle_s(self, now: float) -> float:
        """Returns for how long a client's connection has been unused, or 0. `now` is the event loop's time."""
        return 0.0

    def retire(self) -> None:
        """Asks an HTTP/2 client to send no more requests on this connection."""

    def read_bytes(self) -> int:
        """Returns how much an HTTP/2 stream's instance may deliver in one read."""
        raise NotImplementedError

    def charge(self, buffered_bytes: int) -> bool:
        """Tells an HTTP/2 stream how much the connection to its instance has buffered after a read. Returns whether
        that connection must pause."""
        raise NotImplementedError

    def memory_bytes(self) -> int:
        """Estimates the memory that a client's connection holds. If either direction is stalled, that includes the
        buffer of the connection to its instance."""
        buffered = len(self.buffer) + self.message_bytes + self.unsent_bytes()
        is_stalled = self._is_paused or not self._writable.is_set()
        return CONNECTION_BYTES + buffered + (STALLED_BYTES if is_stalled else 0)

    def flush(self) -> None:
        """Passes the batched writes to the transport now."""
        batch = self._batch
        if batch:
            size_bytes = self._batch_bytes
            self._batch, self._batch_bytes = [], 0
            if not self.transport.is_closing():
                self.sent_bytes += size_bytes
                self.transport.write(batch[0] if len(batch) == 1 else b"".join(batch))

    def _wake(self) -> None:
        if self._readable is not None and not self._readable.done():
            self._readable.set_result(None)

    def _start_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = self._deadline
        self._timer = self._loop.call_at(self._deadline, self._on_timer)

    def _on_timer(self) -> None:
        is_expired = self._deadline <= self._timer_at
        self._timer, self._timer_at = None, math.inf
        if not is_expired:
            if self._deadline != math.inf:
                self._start_timer()
        elif self.is_pooled:
            self.abort()
        else:
            self._wake()


def _queued_bytes(transport: asyncio.Transport) -> int:
    """Returns how many bytes in the kernel's buffer are unsent or unacknowledged, or 0 if that is unknown."""
    sock = transport.get_extra_info("socket")
    if sock is None:
        return 0
    try:
        if _IS_MACOS:
            return int(sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
        return int.from_bytes(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError, ValueError:
        return 0
