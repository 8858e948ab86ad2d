"""Announcers that use the raw client, so that one process can simulate thousands of them.

With kvstore, an announcement is one message on an open stream. With etcd, it is a lease grant and a put.
"""

import asyncio
import random

from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT
from benchmarks.reports.figures import KVSTORE
from kvstore.catalog.instance import Instance, encode
from kvstore.client.rpc.methods import ANNOUNCE, LEASE_GRANT, LEASE_KEEP_ALIVE, LEASE_REVOKE
from kvstore.pb.etcdserverpb_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest, AnnounceResponse, KeepAlive, Withdraw

KEEP_ALIVE = AnnounceRequest(keep_alive=KeepAlive()).SerializeToString()
WITHDRAW = AnnounceRequest(withdraw=Withdraw()).SerializeToString()


class StreamAnnouncer:
    """Announces an instance on a dedicated stream. announce() and withdraw() return when they are acknowledged, and
    may be called alternately."""

    def __init__(self, connection: RawConnection, instance: Instance, ttl_s: int) -> None:
        self._connection = connection
        self._response: asyncio.Future[None] | None = None
        self._is_announced = False
        self._stream = connection.open(ANNOUNCE.path, self._receive, self._ended)
        announcement = Announcement(
            key=instance.key,
            value=encode(instance),
            lease_id=random.SystemRandom().getrandbits(62) | 1,
            ttl_ms=ttl_s * 1000,
        )
        self._announcement = AnnounceRequest(announce=announcement).SerializeToString()

    async def announce(self) -> None:
        await self._ask(self._announcement)
        self._is_announced = True

    async def withdraw(self) -> None:
        self._is_announced = False
        await self._ask(WITHDRAW)

    def keep_alive(self) -> None:
        if self._is_announced:
            self._connection.send(self._stream, KEEP_ALIVE)

    def close(self) -> None:
        self._connection.reset(self._stream)

    async def _ask(self, message: bytes) -> None:
        self._response = asyncio.get_running_loop().create_future()
        self._connection.send(self._stream, message)
        await self._response

    def _receive(self, message: bytes) -> None:
        if self._response is None or self._response.done():
            return
        # RENEWED is the response to an earlier keep-alive, not to the pending request.
        if AnnounceResponse.FromString(message).kind != AnnounceResponse.RENEWED:
            self._response.set_result(None)

    def _ended(self, status: str) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(ConnectionError(status))


class LeaseAnnouncer:
    """Announces an instance as a key with a lease. All leases of a connection are kept alive on one stream."""

    _streams: dict[RawConnection, int] = {}  # noqa: RUF012 - shared by all instances

    def __init__(self, connection: RawConnection, instance: Instance, ttl_s: int) -> None:
        self._connection = connection
        self._instance = instance
        self._ttl_s = ttl_s
        self._lease_id = 0

    async def announce(self) -> None:
        grant = LeaseGrantRequest(TTL=self._ttl_s).SerializeToString()
        self._lease_id = LeaseGrantResponse.FromString(await self._connection.ask(LEASE_GRANT.path, grant)).ID
        put = PutRequest(key=self._instance.key, value=encode(self._instance), lease=self._lease_id)
        await self._connection.ask(PUT, put.SerializeToString())

    async def withdraw(self) -> None:
        lease_id, self._lease_id = self._lease_id, 0
        revoke = LeaseRevokeRequest(ID=lease_id).SerializeToString()
        await self._connection.ask(LEASE_REVOKE.path, revoke)

    def keep_alive(self) -> None:
        if not self._lease_id:
            return
        stream = self._streams.get(self._connection)
        if stream is None:
            stream = self._streams[self._connection] = self._connection.open(LEASE_KEEP_ALIVE.path)
        self._connection.send(stream, LeaseKeepAliveRequest(ID=self._lease_id).SerializeToString())

    def close(self) -> None:
        """Does nothing, because this announcer has no dedicated stream."""


Announcer = StreamAnnouncer | LeaseAnnouncer


def announcer(server: str, connection: RawConnection, instance: Instance, ttl_s: int = 30) -> Announcer:
    return (StreamAnnouncer if server == KVSTORE else LeaseAnnouncer)(connection, instance, ttl_s)
