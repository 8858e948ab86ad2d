"""One connection between two members: its two ends as asyncio protocols, the handshake, and dialing.

    dialer                                     acceptor
      HELLO(own id, called id, channel) ───────► checks it
      ◄── WELCOME(refusal, or its own hello)     closes after a refusal
      WELCOME(refusal, or nothing) ────────────► only if the acceptor has sent its own hello

A member sends nothing else before the other end has accepted it. transport.py decides who is accepted.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import socket
import struct
import sys
import termios
from typing import TYPE_CHECKING, Final, Protocol, cast
from urllib.parse import urlsplit

from kvstore import log
from kvstore.member.peers.protocol import (
    FRAME_BYTES_MAX,
    PROTOCOL,
    Frame,
    FrameParser,
    PeerProtocolError,
    decode_hello,
    decode_welcome,
    encode_hello,
    encode_welcome,
    refused,
)
from kvstore.pb.internal_pb2 import PeerHello, PeerWelcome
from kvstore.shared.meters import PeerMeter
from kvstore.transport.tls.errors import is_tls_error

if TYPE_CHECKING:
    import ssl

    from kvstore.member.peers.transport import PeerTransport

HANDSHAKE_TIMEOUT_S: Final = 5.0
DIAL_TIMEOUT_S: Final = 1.0
LOG_AGAIN_S: Final = 60.0
NO_TLS: Final = (
    "its URL is https, but this member has no TLS for peers: see --peer-cert-file, --peer-trusted-ca-file"
)
UNACKNOWLEDGED_MS: Final = 5000  # TCP closes a connection whose data is not acknowledged for that long
HTTP_METHODS: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELETE", b"PATCH", b"OPTIONS")


class PeerRefused(PeerProtocolError):
    """The dialed member has refused this member. It would refuse another connection as well."""


class Channel(Protocol):
    """Handles the frames of a connection after the handshake."""

    frame_bytes_max: int

    def opened(self) -> None:
        """Called at the acceptor when the dialer has accepted this member as well, and handles its frames."""

    def received(self, frames: list[Frame]) -> None:
        """Handles all frames that one read completed. Raises PeerProtocolError, which ends the connection."""

    def lost(self) -> None: ...


class Connection(asyncio.Protocol):
    """One end of a connection. Aborts it at the first malformed frame."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.hello: PeerHello | None = None  # of the other end; a dialed member of minor version 0 sends none
        self.meter: PeerMeter | None = None
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._parser = FrameParser()
        self._channel: Channel | None = None
        self._writable = asyncio.Event()
        self._writable.set()

    def open(self, channel: Channel) -> None:
        """Ends the handshake: the channel gets all further frames."""
        self._channel = channel
        self._parser.limit = channel.frame_bytes_max
        if self.lost.done():
            asyncio.get_running_loop().call_soon(channel.lost)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self.meter is not None:
            self.meter.received_bytes += len(data)
        try:
            frames = self._parser.feed(data)
            if frames:
                if self._channel is not None:
                    self._channel.received(frames)
                else:
                    self._handshake(frames)
        except PeerProtocolError as error:
            if not self._hand_over_http(data):
                self._log_malformed(error)
                self.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._writable.set()
        if not self.lost.done():
            self.lost.set_result(None)
        if self._channel is not None:
            self._channel.lost()

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    async def drain(self) -> None:
        """Returns when the write buffer has room again, or the connection is lost."""
        await self._writable.wait()

    def _handshake(self, frames: list[Frame]) -> None:
        raise NotImplementedError

    def _hand_over_http(self, data: bytes) -> bool:
        """Returns whether the connection began with an HTTP request, and has its own protocol from here on."""
        return False

    def _log_malformed(self, error: PeerProtocolError) -> None:
        if self.meter is not None:
            self.meter.received_failures += 1
        address = self.transport.get_extra_info("peername") if self.transport else None
        host = address[0] if isinstance(address, tuple) else ""
        if _is_logged_now(f"{host} {error}", asyncio.get_running_loop().time()):
            log.warn("dropped a peer connection", remote_addr=str(address), error=str(error))

    def close(self) -> None:
        """Closes the connection after sending what was written."""
        if self.transport is not None and not self.lost.done():
            self.transport.close()

    def abort(self) -> None:
        # asyncio's TLS in Python 3.11.2 cannot be aborted after it was closed from both ends.
        if self.transport is not None and not self.lost.done():
            self.transport.abort()


class Acceptor(Connection):
    """The end that was dialed. Aborts if the handshake takes longer than HANDSHAKE_TIMEOUT_S."""

    def __init__(self, owner: PeerTransport) -> None:
        super().__init__()
        self._owner = owner
        self._pending_channel: Channel | None = None  # until the dialer has accepted this member
        loop = asyncio.get_running_loop()
        self._timeout = loop.call_later(HANDSHAKE_TIMEOUT_S, self.abort)

    def _handshake(self, frames: list[Frame]) -> None:
        if self.hello is None:
            self._answer(frames)
            return
        if self._pending_channel is None:
            raise PeerProtocolError("frames after a refusal")
        channel, self._pending_channel = self._pending_channel, None
        welcome = decode_welcome(frames.pop(0))
        self._timeout.cancel()
        if refused(welcome):
            self._owner.callbacks.on_refused(self.hello.from_id, welcome)
            self.close()
            return
        self.open(channel)
        channel.opened()
        if frames:
            channel.received(frames)

    def _answer(self, frames: list[Frame]) -> None:
        if len(frames) != 1:
            raise PeerProtocolError("frames before the welcome")
        assert self.transport is not None, "frames on no connection"
        self.hello = decode_hello(frames[0])
        welcome, channel = self._owner.admit(self.hello, self)
        self.transport.write(encode_welcome(welcome))
        if channel is None:
            self._timeout.cancel()
            self.transport.close()
        elif welcome.HasField("hello"):
            self._pending_channel = channel
            self._parser.limit = channel.frame_bytes_max  # frames may follow the dialer's welcome at once
        else:
            self._timeout.cancel()
            self.open(channel)

    def _hand_over_http(self, data: bytes) -> bool:
        """Hands the connection over to the HTTP server if it begins with an HTTP request. Returns whether it did."""
        early = self._parser.unread(data)
        if self.hello is not None or self.transport is None or not early.startswith(HTTP_METHODS):
            return False
        protocol = self._owner.callbacks.http()
        if protocol is None:
            return False
        self._timeout.cancel()
        self._owner.accepted.discard(self)
        self.lost.set_result(None)
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        protocol.data_received(early)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._timeout.cancel()
        self._owner.accepted.discard(self)


class Dialer(Connection):
    """The end that dials. Call open() after `welcome`, which is the acceptor's answer."""

    def __init__(self, hello: PeerHello) -> None:
        super().__init__()
        self.welcome: asyncio.Future[PeerWelcome] = asyncio.get_running_loop().create_future()
        self._own_hello = hello

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None, "made without a connection"
        self.transport.write(encode_hello(self._own_hello))

    def _handshake(self, frames: list[Frame]) -> None:
        if self.welcome.done() or len(frames) != 1:
            raise PeerProtocolError(f"unexpected frame kind {frames[-1].kind} after the welcome")
        welcome = decode_welcome(frames[0])
        self._parser.limit = FRAME_BYTES_MAX
        self.hello = welcome.hello if welcome.HasField("hello") else None
        self.welcome.set_result(welcome)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._fail(exc or ConnectionResetError("closed before the welcome"))

    def _log_malformed(self, error: PeerProtocolError) -> None:
        super()._log_malformed(error)
        self._fail(error)

    def _fail(self, problem: Exception) -> None:
        if not self.welcome.done():
            self.welcome.set_exception(problem)
            self.welcome.exception()  # marks it as retrieved: dial() may have timed out already


def parse_url(url: str) -> tuple[str, int, bool]:
    """Returns (host, port, whether it uses TLS) of a URL like http://host:port. Raises ValueError."""
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port is None:
        raise ValueError(f"not a peer URL with a port: {url}")
    return parts.hostname, parts.port, parts.scheme == "https"


class Security(Protocol):
    """How https URLs are dialed (kvstore/transport/tls/dialing.py)."""

    @property
    def verifies(self) -> bool:
        """Whether a dialed member has to prove with its certificate that it belongs at the URL. With --peer-auto-tls it
        does not."""

    async def context(self) -> ssl.SSLContext: ...

    def name_of(self, host: str) -> str:
        """What the certificate of the member at this host has to be for."""

    def refusal(self, ssl_object: ssl.SSLObject) -> str:
        """Why the certificate of the dialed member is refused although TLS has accepted it; "" if it is not."""


async def dial(url: str, hello: PeerHello, security: Security | None) -> Dialer:
    """Connects and waits for the welcome. Raises OSError, TimeoutError, PeerProtocolError."""
    host, port, tls = parse_url(url)
    if tls and security is None:
        raise PeerProtocolError(NO_TLS)
    loop = asyncio.get_running_loop()
    connection: Dialer | None = None
    try:
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            context = name = None
            if tls and security is not None:
                context, name = await security.context(), security.name_of(host)
            sock = await _connect(host, port)
            _, connection = await loop.create_connection(
                lambda: Dialer(hello), sock=sock, ssl=context, server_hostname=name
            )
            assert connection.transport is not None, "connected without a transport"
            ssl_object = connection.transport.get_extra_info("ssl_object")
            if security is not None and ssl_object is not None:
                reason = security.refusal(ssl_object)
                if reason:
                    raise PeerProtocolError(reason)
            await asyncio.shield(connection.welcome)
    except BaseException:
        if connection is not None:
            connection.abort()
        raise
    return connection


async def _connect(host: str, port: int) -> socket.socket:
    """Connects to the first of the host's addresses that answers. Looks the name up each time, because its addresses
    may have changed. Raises ConnectionRefusedError only if all addresses refuse, because callers take it as a sign that
    the process has ended."""
    loop = asyncio.get_running_loop()
    # As bytes here and below: for a str, uvloop loads the codec of international names.
    name = host.encode() if host.isascii() else host
    addresses = await loop.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    problems: list[OSError] = []
    for family, kind, number, _, address in addresses:
        sock = socket.socket(family, kind, number)
        try:
            sock.setblocking(False)
            keep_alive(sock)
            async with asyncio.timeout(DIAL_TIMEOUT_S / len(addresses)):
                await loop.sock_connect(sock, (str(address[0]).encode(), *address[1:]))
            return sock
        except OSError as error:  # TimeoutError is one
            sock.close()
            problems.append(error)
        except BaseException:
            sock.close()
            raise
    problems.sort(key=lambda problem: isinstance(problem, ConnectionRefusedError))
    raise problems[0] if problems else OSError(f"{host} has no address")


async def probe(url: str, hello: PeerHello, security: Security | None = None) -> PeerWelcome | None:
    """Asks how the member at url would answer this hello. Returns None if it cannot be reached. With channel "members"
    the answer has the id and the members of its cluster, which the caller need not know."""
    own_hello = PeerHello()
    own_hello.CopyFrom(hello)
    own_hello.protocol, own_hello.channel = PROTOCOL, hello.channel or "probe"
    try:
        connection = await dial(url, own_hello, security)
    except (OSError, TimeoutError, PeerProtocolError, ValueError) as error:
        if isinstance(error, PeerProtocolError) or is_tls_error(error):
            log.warn("cannot dial a peer", url=url, error=str(error))
        return None
    connection.abort()
    return connection.welcome.result()


def keep_alive(sock: socket.socket | None, unacknowledged_ms: int = UNACKNOWLEDGED_MS) -> None:
    """Lets TCP detect a peer whose machine is gone, on idle connections too."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (("TCP_KEEPIDLE", 2), ("TCP_KEEPINTVL", 1), ("TCP_USER_TIMEOUT", unacknowledged_ms)):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


def unacknowledged(transport: asyncio.Transport) -> int:
    """The number of bytes written that the other machine has not acknowledged. Elsewhere than on Linux it counts only
    those that are still in this process."""
    sock, queued = transport.get_extra_info("socket"), 0
    if sock is not None and sys.platform.startswith("linux"):
        with contextlib.suppress(OSError):
            [queued] = struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, b"\0" * 4))
    return transport.get_write_buffer_size() + int(queued)


_logged: Final[dict[str, float]] = {}


def _is_logged_now(text: str, now: float) -> bool:
    """Whether to log this line. A misconfigured peer tries again every second, and is logged once a minute."""
    if _logged.get(text, float("-inf")) > now - LOG_AGAIN_S:
        return False
    if len(_logged) >= 100:
        _logged.clear()
    _logged[text] = now
    return True
