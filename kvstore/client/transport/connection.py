"""The asyncio side of one connection, which feeds received bytes to the HTTP/2 state machine and writes its output.

The first write in an iteration of the event loop is sent immediately, because it is usually the only one. Later writes
in the same iteration are combined into one write in the next iteration.

A member treats a closed connection as the death of its announcers. A connection that is aborted while it is reserved is
therefore *parked*: its RPCs fail as usual, but its socket stays open, and still delivers the renewals that it contains.
"""

import asyncio
import contextlib
import enum
import os
import socket
import ssl
import struct
from collections.abc import Callable
from typing import cast

from kvstore.client.rpc.calls import Call, CallListener
from kvstore.client.transport.http2 import Http2
from kvstore.client.transport.liveness import Liveness, unanswered_count
from kvstore.transport.wire.frames import ConnectionFault

_PING = b"kvclient"  # the payload of a PING frame, which must have 8 bytes
CLOSE_TIMEOUT_S = 0.25
Address = str | tuple[str, int]
HUNG_UP = "the server closed the connection"


class State(enum.StrEnum):
    """The states in the table of client/DESIGN.md. Only a channel can be idle or in backoff."""

    IDLE = enum.auto()
    DIALING = enum.auto()
    BACKOFF = enum.auto()
    CONNECTED = enum.auto()
    CHECKING = enum.auto()
    DRAINING = enum.auto()
    LOST = enum.auto()
    PARKED = enum.auto()
    CLOSED = enum.auto()


class Connection(asyncio.Protocol):
    """One HTTP/2 connection to a member.

    The future `ready` completes when the server has sent its settings or the connection has failed, in which case
    `failure` has the reason. `on_change` is called when the connection stops accepting RPCs, and when it is closed."""

    def __init__(
        self,
        max_message_bytes: int,
        keepalive_s: float,
        keepalive_timeout_s: float,
        on_change: Callable[[Connection], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._http2 = Http2(max_message_bytes)
        self.liveness = Liveness(
            self._loop,
            self,
            ping_after_s=keepalive_s,
            answer_within_s=keepalive_timeout_s,
            retransmits_evenly=True,
        )
        self._on_change = on_change
        self._transport: asyncio.Transport | None = None
        self._was_made = False
        self._has_written = False  # whether data was written in this iteration of the event loop
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._close_timer: asyncio.TimerHandle | None = None
        self._park_s = 0.0  # how long the socket stays open after abort()
        self.is_parked = False
        self.first_bytes = b""
        """The first bytes received, for diagnosing a server that did not begin with HTTP/2 settings."""
        self.ready: asyncio.Future[None] = self._loop.create_future()
        self._closed_future: asyncio.Future[None] = self._loop.create_future()
        self.failure: str | BaseException = ""
        """The reason why the connection was closed: a message, or the exception from the socket or TLS."""
        self.socket: socket.socket | None = None
        self.address: Address | None = None
        """The server's address in the format of the socket module, if the endpoint's host name has several."""

    def __repr__(self) -> str:
        return f"<Connection: {self.state}>"

    @property
    def state(self) -> State:
        if self.is_gone:
            return State.CLOSED
        if self.is_parked:
            return State.PARKED
        if self.failure:
            return State.LOST
        if self._http2.is_draining:
            return State.DRAINING
        if not self._http2.is_ready:
            return State.DIALING
        return State.CHECKING if self.liveness.is_silent else State.CONNECTED

    @property
    def takes_calls(self) -> bool:
        """Whether new RPCs can be started on this connection."""
        return not self._http2.is_draining and self._transport is not None

    @property
    def is_gone(self) -> bool:
        """Whether the connection was established and has since been closed."""
        return self._was_made and self._transport is None

    @property
    def too_many_pings(self) -> bool:
        return self._http2.too_many_pings

    @property
    def why(self) -> str:
        """A readable reason why the connection accepts no RPCs."""
        return self._http2.goaway_text or words(self.failure) or HUNG_UP

    # Calls

    def open(
        self,
        block: bytes,
        listener: CallListener,
        *,
        message: bytes | None = None,
        ends: bool = False,
        deadline: float | None = None,
        holds: bool = False,
    ) -> Call:
        """Opens a call, like Http2.open(). If `message` is None, the headers are held back until the call's first
        message is sent or the next event-loop iteration begins."""
        if not self._http2.is_busy:
            self.liveness.waits()
        call = self._http2.open(block, listener, message=message, ends=ends, deadline=deadline, holds=holds)
        if message is not None:
            self._flush()
        else:
            self._flush_later()
        self._arm_deadline_timer()
        return call

    def send(self, call: Call, message: bytes) -> None:
        self._http2.send(call, message)
        self._flush()

    def half_close(self, call: Call) -> None:
        self._http2.half_close(call)
        self._flush()

    def taken(self, call: Call, message: bytes) -> None:
        """Records that the application has consumed a received message, which may reopen the flow-control window."""
        self._http2.taken(call, message)
        if self._http2.output:
            self._flush()

    def cancel(self, call: Call) -> None:
        self._http2.cancel(call)
        self._flush()
        self._close_when_idle()

    # Bytes

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        self._was_made = True
        self._flush()

    def data_received(self, data: bytes) -> None:
        if self.is_parked:
            return
        http2 = self._http2
        self.liveness.heard()
        if not http2.is_ready:
            self.first_bytes = (self.first_bytes + data)[:64]
        try:
            http2.receive(data)
        except ConnectionFault as fault:
            self.failure = f"the server violated HTTP/2: {fault.reason}"
            http2.fail(fault)
            self._end()
            return
        if http2.output:
            self._flush()
        if http2.is_ready and not self.ready.done():
            self.ready.set_result(None)
        if http2.is_draining:
            self._on_change(self)
            self._close_when_idle()

    def connection_lost(self, error: Exception | None) -> None:
        self.failure = self.failure or error or HUNG_UP
        self._transport = None
        self.liveness.end()
        for timer in (self._timer, self._close_timer):
            if timer is not None:
                timer.cancel()
        self._http2.lost(words(self.failure))
        if not self.ready.done():
            self.ready.set_result(None)
        if not self._closed_future.done():
            self._closed_future.set_result(None)
        self._on_change(self)

    def pause_writing(self) -> None:
        self._http2.socket_full()

    def resume_writing(self) -> None:
        self._http2.socket_ready()
        self._flush()

    def _flush(self) -> None:
        if self._has_written or not self._http2.output:
            return
        if self._transport is None or self._transport.is_closing() or self._loop.is_closed():
            self._http2.output.clear()
            return
        self._has_written = True
        self._loop.call_soon(self._next_iteration)
        self._write()

    def _write(self) -> None:
        assert self._transport is not None, "cannot write without a transport"
        if not self._http2.output:
            return
        output = self._http2.output
        data = output[0] if len(output) == 1 else b"".join(output)
        output.clear()
        self._transport.write(data)
        self.liveness.sent()

    def _flush_later(self) -> None:
        if not self._has_written:
            self._loop.call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self._has_written = False
        self._flush()

    # Time

    def _arm_deadline_timer(self) -> None:
        deadline = self._http2.next_deadline
        if deadline is None or (self._timer is not None and self._timer_at <= deadline):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._expire)

    def _expire(self) -> None:
        self._timer = None
        # A loop may call a timer a little early, by the resolution of its clock.
        self._http2.expire(max(self._loop.time(), self._timer_at))
        self._flush()
        self._close_when_idle()
        self._arm_deadline_timer()

    @property
    def is_busy(self) -> bool:
        """Whether any RPC is in progress on this connection."""
        return self._http2.is_busy

    def ping(self) -> None:
        self._http2.ping(_PING)
        self._flush()

    async def responds_within(self, timeout_s: float) -> bool:
        """Returns whether the server sends anything, or the connection closes, within `timeout_s`.

        This check sends no PING, because a gRPC server closes a connection after a few early pings. During an election,
        that would start the grace period of every instance on the connection."""

        def probe() -> None:
            self._http2.request_acknowledgment()
            self._flush()

        return await self.liveness.proven(timeout_s, probe)

    # Closing

    def retire(self) -> None:
        """Stops accepting RPCs, and closes the connection when the last one completes."""
        self._http2.is_draining = True
        self._on_change(self)
        self._close_when_idle()

    def _close_when_idle(self) -> None:
        if self._http2.is_draining and not self._http2.is_busy and not self.is_parked:
            self._end()

    def _end(self) -> None:
        """Closes the connection, and aborts it if the server does not read the last bytes or finish the TLS
        shutdown."""
        if self._transport is None or self._transport.is_closing():
            return
        self._write()
        self._transport.close()
        self.liveness.end()
        self._close_timer = self._loop.call_later(CLOSE_TIMEOUT_S, _abort, self._transport)

    def reserve(self, limit_s: float) -> None:
        """Makes abort() park the connection for `limit_s`."""
        if (
            not self._park_s
            and self.socket is not None
            and self._transport is not None
            and not self._transport.is_closing()
        ):
            self.liveness.take_over_keepalive(self.socket)
        self._park_s = max(self._park_s, limit_s)

    def give_up(self, why: str) -> None:
        """Leaves a silent connection. Its RPCs may still complete, unless announcers need to move immediately."""
        if self._park_s:
            self.abort(why)
        else:
            self.retire()

    def _park(self, transport: asyncio.Transport) -> None:
        self.is_parked = True
        self.liveness.end()
        self._on_change(self)
        self._close_timer = self._loop.call_later(self._park_s, self._close_parked, transport)

    def _close_parked(self, transport: asyncio.Transport) -> None:
        # A reset drops undelivered requests, which are outdated. Otherwise it is avoided, because a load balancer
        # would count one connection less for a hung member, and prefer that member.
        if self.socket is not None and not transport.is_closing() and unanswered_count(self.socket):
            with contextlib.suppress(OSError):
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        _abort(transport)

    def abort(self, why: str, *, may_park: bool = True) -> None:
        """Fails all RPCs, and closes or parks the connection immediately."""
        self.failure = self.failure or why
        self._http2.lost(why)
        if self._transport is None:
            return
        if self._loop.is_closed():  # nothing can be scheduled on it any more
            self._hang_up()
        elif not (may_park and self._park_s):
            _abort(self._transport)
        elif not self.is_parked:
            self._park(self._transport)

    def _hang_up(self) -> None:
        if self.socket is not None:
            with contextlib.suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
        self._transport = None

    def disown(self) -> None:
        """Called in a forked process: closes the socket without ending the parent's connection. The descriptor is
        replaced by the null device, because the transport may still close it."""
        if self.socket is not None and self.socket.fileno() >= 0:
            null = os.open(os.devnull, os.O_RDWR)
            os.dup2(null, self.socket.fileno())
            os.close(null)

    async def close(self, why: str) -> None:
        """Closes the connection, after waiting briefly until everything that was written has been sent."""
        self.failure = self.failure or why
        self._http2.lost(why)
        if self._transport is None:
            return
        if not self._transport.is_closing():
            self._write()
            self._transport.close()
        await asyncio.wait((self._closed_future,), timeout=CLOSE_TIMEOUT_S)
        if self._transport is not None:
            self._transport.abort()
            await asyncio.wait((self._closed_future,), timeout=CLOSE_TIMEOUT_S)


def words(failure: str | BaseException) -> str:
    """Returns a short description of the failure, such as "Connection reset by peer"."""
    if isinstance(failure, str):
        return failure
    if isinstance(failure, ssl.SSLError):
        return f"TLS: {(failure.reason or str(failure)).replace('_', ' ').lower()}"
    if isinstance(failure, OSError) and failure.errno:
        if hasattr(failure, "winerror") and failure.strerror:  # os.strerror() lacks Windows' socket errors.
            return failure.strerror.rstrip(".")
        return os.strerror(failure.errno)
    return str(failure) or type(failure).__name__


def _abort(transport: asyncio.Transport) -> None:
    """Aborts a transport. asyncio's TLS transport raises AttributeError if it was closed twice, which happens when a
    handshake is canceled. In that case the connection is already closed."""
    with contextlib.suppress(AttributeError):
        transport.abort()
