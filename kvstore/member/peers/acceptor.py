"""The handshake of a connection that another member has dialed."""

import asyncio
from typing import Final, Protocol

from kvstore.member.peers import protocol
from kvstore.member.peers.callbacks import PeerCallbacks
from kvstore.member.peers.connection import (
    Channel,
    Connection,
)
from kvstore.member.peers.protocol import Frame, PeerProtocolError, refused
from kvstore.pb.internal_pb2 import PeerHello, PeerWelcome

HANDSHAKE_TIMEOUT_S: Final = 5.0
HTTP_METHODS: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELETE", b"PATCH", b"OPTIONS")


class AcceptorOwner(Protocol):
    """What an acceptor needs from PeerTransport, which documents these attributes and methods."""

    callbacks: PeerCallbacks
    accepted: set[Connection]

    def admit(self, hello: PeerHello, connection: Connection) -> tuple[PeerWelcome, Channel | None]: ...
    def report_refusal(self, node_id: int, welcome: PeerWelcome) -> None: ...


class Acceptor(Connection):
    """The accepting end of a connection. It aborts if the handshake takes longer than HANDSHAKE_TIMEOUT_S."""

    def __init__(self, owner: AcceptorOwner) -> None:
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
        welcome = protocol.decode_welcome(frames.pop(0))
        self._timeout.cancel()
        if refused(welcome):
            self._owner.report_refusal(self.hello.from_id, welcome)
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
        self.hello = protocol.decode_hello(frames[0])
        welcome, channel = self._owner.admit(self.hello, self)
        self.transport.write(protocol.encode_welcome(welcome))
        if channel is None:
            self._timeout.cancel()
            self.transport.close()
        elif welcome.HasField("hello"):
            self._pending_channel = channel
            self._parser.limit = channel.frame_bytes_max  # frames may directly follow the dialer's welcome
        else:
            self._timeout.cancel()
            self.open(channel)

    def _hand_over_http(self, data: bytes) -> bool:
        """Hands the connection over to the HTTP server if it begins with an HTTP request. Returns whether it did."""
        request_start = self._parser.unread(data)
        if self.hello is not None or self.transport is None or not request_start.startswith(HTTP_METHODS):
            return False
        server = self._owner.callbacks.http()
        if server is None:
            return False
        self._timeout.cancel()
        self._owner.accepted.discard(self)
        self.lost.set_result(None)
        self.transport.set_protocol(server)
        server.connection_made(self.transport)
        server.data_received(request_start)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._timeout.cancel()
        self._owner.accepted.discard(self)
