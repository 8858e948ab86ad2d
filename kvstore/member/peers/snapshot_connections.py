"""Opens the connection for a snapshot, from whichever end can reach the other."""

import asyncio
import random
from typing import Final, Protocol

from kvstore import log
from kvstore.member.peers import protocol
from kvstore.member.peers.callbacks import PeerCallbacks
from kvstore.member.peers.connection import (
    Channel,
    Connection,
    Dialer,
    PeerRefused,
    Security,
    dial,
    keep_alive,
)
from kvstore.member.peers.link import (
    PeerLink,
)
from kvstore.member.peers.messages import PeerMessage
from kvstore.member.peers.protocol import Frame, PeerProtocolError, refused
from kvstore.pb.internal_pb2 import PeerHello, PeerWelcome

SNAPSHOT_UNACKNOWLEDGED_MS: Final = 30_000
"""The TCP timeout for snapshot connections. It is longer than for other connections, because a receiver stops reading
while its disk is slow."""
INVITATION_S: Final = 3.0  # time allowed for an invited member to dial


class SnapshotConnectionsOwner(Protocol):
    """What SnapshotConnections needs from PeerTransport, which documents these attributes and methods."""

    callbacks: PeerCallbacks
    entropy: random.Random
    security: Security | None

    def urls(self, node_id: int) -> list[str]: ...
    def notify(self, to_id: int, kind: int, payload: bytes) -> bool: ...
    def accept_dialed(self, connection: Dialer, node_id: int) -> bool: ...


class InvitedChannel:
    """A placeholder channel for a connection that another member dialed at this member's invitation. It is used until
    connect() returns the connection."""

    frame_bytes_max = protocol.FRAME_BYTES_MAX

    def __init__(self, connection: Connection, connection_future: asyncio.Future[Connection]) -> None:
        self._connection = connection
        self._connection_future = connection_future

    def opened(self) -> None:
        if self._connection_future.done():
            self._connection.abort()  # connect() has timed out
        else:
            self._connection_future.set_result(self._connection)

    def received(self, frames: list[Frame]) -> None:
        if frames:
            raise PeerProtocolError(f"unexpected frame kind {frames[0].kind}")

    def lost(self) -> None: ...


class SnapshotConnections:
    """Dials or invites the receivers of this member's snapshots, and follows other members' invitations."""

    def __init__(self, owner: SnapshotConnectionsOwner) -> None:
        self._owner = owner
        self._invitations: dict[int, tuple[PeerHello, asyncio.Future[Connection]]] = {}  # by ticket

    async def connect(self, hello: PeerHello, link: PeerLink | None) -> Connection:
        """Returns a new connection for sending a snapshot to the member `hello.to_id`. If this member cannot dial the
        receiver, the receiver is invited to dial instead. Raises OSError, TimeoutError or PeerProtocolError."""
        if link is not None and link.connected and not link.reached_at:
            return await self._invite(hello)
        urls = [link.reached_at] if link is not None and link.reached_at else self._owner.urls(hello.to_id)
        last_error: Exception = ConnectionError(f"member {hello.to_id:x} has no peer URL")
        for url in urls:
            try:
                connection = await dial(url, hello, self._owner.security)
            except (OSError, TimeoutError, PeerProtocolError) as error:
                last_error = error
                continue
            welcome = connection.welcome.result()
            if not refused(welcome):
                assert connection.transport is not None, "dialed without a transport"
                keep_alive(connection.transport.get_extra_info("socket"), SNAPSHOT_UNACKNOWLEDGED_MS)
                return connection
            connection.abort()
            raise PeerRefused(f"the peer refuses this member: {welcome.code}: {welcome.refusal}")
        raise last_error

    async def _invite(self, hello: PeerHello) -> Connection:
        """Asks the member `hello.to_id` to dial this member, and returns that connection."""
        ticket = 1 + int(self._owner.entropy.random() * (1 << 53))  # never 0; random() has 53 bits
        connection_future: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self._invitations[ticket] = hello, connection_future
        try:
            self._owner.notify(hello.to_id, PeerMessage.INVITE, ticket.to_bytes(8, "big"))
            async with asyncio.timeout(INVITATION_S):
                return await connection_future
        finally:
            del self._invitations[ticket]

    def admit_invited(self, hello: PeerHello, connection: Connection) -> tuple[PeerWelcome, Channel | None]:
        snapshot_hello, connection_future = self._invitations.get(hello.ticket, (None, None))
        if snapshot_hello is None or connection_future is None or snapshot_hello.to_id != hello.from_id:
            return PeerWelcome(refusal="there is no invitation, or it has expired", code="not-invited"), None
        return PeerWelcome(hello=snapshot_hello), InvitedChannel(connection, connection_future)

    async def fetch(self, url: str, hello: PeerHello) -> None:
        """Dials the member that has sent an invitation, and opens the channel that receives its snapshot."""
        try:
            connection = await dial(url, hello, self._owner.security)
        except (OSError, TimeoutError, PeerProtocolError) as error:
            log.warn("cannot fetch a snapshot", remote_peer_id=f"{hello.to_id:x}", url=url, error=str(error))
            return
        make_channel = self._owner.callbacks.snapshot_channel
        if refused(connection.welcome.result()) or connection.hello is None or make_channel is None:
            connection.abort()
        elif self._owner.accept_dialed(connection, hello.to_id) and connection.transport is not None:
            connection.open(make_channel(connection.hello, connection.transport))
