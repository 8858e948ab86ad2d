"""Detects dead connections.

When a firewall is reloaded, a VPN or NAT mapping is renewed, or a host loses power, packets are dropped silently.
client/DESIGN.md lists the checks. TCP_USER_TIMEOUT would be simpler than the check of retransmissions, but it also
closes connections to a server that is too busy to read.
"""

import asyncio
import contextlib
import socket
import sys
from collections.abc import Callable
from typing import Protocol

ACKNOWLEDGED_WITHIN_S = 0.5
RETRANSMITS_MAX = 2  # reached after 0.8 s on a fast network, and later on a slow one
_LAST_READ_S = 0.001
_TCP_KEEPALIVE = {"TCP_KEEPIDLE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 2}  # seconds, seconds, probes
"""The kernel sends and answers these probes, so 10,000 idle clients cost a member's host only a few percent of a
core."""
_KEEPCNT_MAX = 127

# The positions of fields in struct tcp_info (linux/tcp.h).
_TCPI_RETRANSMITS = 2
_TCPI_PROBES = 3
_TCPI_BACKOFF = 4  # how often the retransmission timeout has doubled
_TCPI_UNACKED = slice(24, 28)  # segments in flight
_TCPI_NOTSENT_BYTES = slice(144, 148)
_TCP_INFO_BYTES = 148


class Socket(Protocol):
    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


class Watched(Protocol):
    """The interface of a connection that Liveness monitors."""

    @property
    def socket(self) -> Socket | None: ...

    @property
    def is_busy(self) -> bool:
        """Whether any RPC is in progress on the connection."""

    def ping(self) -> None: ...

    def abort(self, why: str) -> None: ...


class Liveness:
    """Monitors one connection. The connection must call sent() and heard() when it sends and receives data. A
    `ping_after_s` of 0 disables pings. `retransmits_evenly` says that retransmit_evenly() applies to the socket."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connection: Watched,
        *,
        ping_after_s: float,
        answer_within_s: float,
        retransmits_evenly: bool = False,
    ) -> None:
        self._loop = loop
        self._connection = connection
        self._ping_after_s = ping_after_s
        self._answer_within_s = answer_within_s
        self._retransmits_evenly = retransmits_evenly
        self._heard_at = loop.time()
        self._waiting_since = 0.0
        self._checks_keepalive = False
        self._ack_timer: asyncio.TimerHandle | None = None
        self._silence_timer: asyncio.TimerHandle | None = None
        self._response: asyncio.Future[None] | None = None

    def end(self) -> None:
        for timer in (self._ack_timer, self._silence_timer):
            if timer is not None:
                timer.cancel()
        self._notify_response()

    def heard(self) -> None:
        """Records that data was received from the server."""
        self._heard_at = self._loop.time()
        if self._response is not None:
            self._notify_response()

    def sent(self) -> None:
        if self._ack_timer is None:
            self._ack_timer = self._loop.call_later(ACKNOWLEDGED_WITHIN_S, self._check_acknowledged)

    def waits(self) -> None:
        """Records that an RPC has started on an idle connection. Silence before this point is normal."""
        self._waiting_since = self._loop.time()
        self._watch_silence()

    def take_over_keepalive(self, sock: socket.socket) -> None:
        """Makes a failure of TCP keepalive call abort(), because the kernel would reset the connection instead."""
        if sys.platform == "linux":
            with contextlib.suppress(OSError):  # A Unix socket has no keepalive.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPCNT_MAX)
                self._checks_keepalive = True
                self.sent()

    @property
    def heard_ago_s(self) -> float:
        """The seconds since the server last sent anything."""
        return self._loop.time() - self._heard_at

    @property
    def is_silent(self) -> bool:
        """Whether the server has sent nothing since a call of proven()."""
        return self._response is not None

    async def proven(self, timeout_s: float, probe: Callable[[], None] | None = None) -> bool:
        """Pings the server or calls `probe`, and waits until the server sends anything or the connection closes.
        Returns False on timeout."""
        if self._response is None:
            self._response = self._loop.create_future()
            (probe or self._connection.ping)()
        done, _ = await asyncio.wait((self._response,), timeout=max(timeout_s, 0))
        return bool(done)

    def _notify_response(self) -> None:
        response, self._response = self._response, None
        if response is not None and not response.done():
            response.set_result(None)

    def _check_acknowledged(self) -> None:
        self._ack_timer = None
        retransmits, unacknowledged = _retransmission_state(self._connection.socket, self._retransmits_evenly)
        # Without pending data, the count is of keepalive probes, the latest of which may still be answered.
        if retransmits >= (RETRANSMITS_MAX if unacknowledged else _TCP_KEEPALIVE["TCP_KEEPCNT"] + 1):
            self._connection.abort(
                f"the connection was lost: {'sent data' if unacknowledged else 'TCP keepalive'} is not acknowledged"
            )
        elif unacknowledged or self._checks_keepalive:
            self.sent()

    def _watch_silence(self) -> None:
        if self._silence_timer is None and self._ping_after_s > 0:
            since = max(self._heard_at, self._waiting_since)
            self._silence_timer = self._loop.call_at(since + self._ping_after_s, self._check_silence)

    def _check_silence(self) -> None:
        """Pings a server that has been silent during an RPC, and aborts the connection if it stays silent."""
        self._silence_timer = None
        if not self._connection.is_busy:
            return
        pinged_at = self._loop.time()
        if pinged_at < max(self._heard_at, self._waiting_since) + self._ping_after_s:
            self._watch_silence()
            return
        self._connection.ping()

        def read_once_more() -> None:
            # After a long stall, the event loop runs timers before it reads, so the response may be waiting.
            self._silence_timer = self._loop.call_later(_LAST_READ_S, abort_if_silent)

        def abort_if_silent() -> None:
            self._silence_timer = None
            if self._heard_at < pinged_at:
                self._connection.abort(
                    f"no response to a keepalive ping within {self._answer_within_s:.3g} s"
                )
            else:
                self._check_silence()

        self._silence_timer = self._loop.call_later(self._answer_within_s, read_once_more)


def unanswered_count(sock: Socket | None) -> int:
    """Returns how many retransmissions or probes in a row the peer's host has not acknowledged, or 0 if unknown."""
    return _retransmission_state(sock)[0]


def _retransmission_state(sock: Socket | None, retransmits_evenly: bool = False) -> tuple[int, bool]:
    """Returns how often TCP has retransmitted the oldest unacknowledged data, and whether any data is unacknowledged or
    unsent. Returns (0, False) if this information is unavailable.

    Unanswered probes count as retransmissions, because a host that has lost its address cannot send data at all. A
    server that is merely too busy to read still answers probes."""
    info = _tcp_info(sock)
    if len(info) <= _TCPI_BACKOFF:  # QEMU's user-mode emulation truncates the structure.
        return 0, False
    retransmits, probes = info[_TCPI_RETRANSMITS], info[_TCPI_PROBES]
    if retransmits_evenly and not info[_TCPI_BACKOFF]:
        retransmits = (retransmits + 1).bit_length() - 1  # the number that backoff allows in the same time
    return max(retransmits, probes), any(info[_TCPI_UNACKED] + info[_TCPI_NOTSENT_BYTES])


def _tcp_info(sock: Socket | None) -> bytes:
    """Returns struct tcp_info (linux/tcp.h), or b"" if it is unavailable, as for a Unix socket."""
    if sock is not None and sys.platform == "linux":
        with contextlib.suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    return b""


def keep_alive(sock: socket.socket) -> None:
    """Enables TCP keepalive, which also keeps NAT mappings from expiring."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _TCP_KEEPALIVE.items():
        if hasattr(socket, name):
            with contextlib.suppress(OSError):  # Python may know an option that the system lacks, as on Wine.
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
