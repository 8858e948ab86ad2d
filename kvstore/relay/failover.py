"""Detects a member that hangs or has lost its peers. Clients cannot, because the proxy still answers their pings.

A member is probed only while a response is late, so an idle proxy costs the cluster nothing. The connection to a failed
member stays open, because a write or a snapshot in progress succeeds if the member was only slow.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

from kvstore import log
from kvstore.client import Client, ClientError
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import AuthStoreOld, InvalidAuthToken
from kvstore.client.rpc.caller import Question
from kvstore.client.rpc.methods import RANGE
from kvstore.client.transport.connection import Connection
from kvstore.client.transport.stream import Stream
from kvstore.pb.etcdserverpb_pb2 import RangeRequest

LATE_S: Final = 0.25
"""Seconds after which a response is late. A failover takes three times as long, which a lease of 2 s survives."""
PROBE_TIMEOUT_S: Final = 2.0
SUSPICION_S: Final = 5.0  # how long a late RPC or a failure causes probes; Lock may be late for hours
_PROBE: Final = Question(RANGE, RangeRequest(key=b"health", count_only=True), write=False, leader=True)


async def _probe(client: Client, endpoint: Endpoint) -> ClientError | None:
    try:
        await client.caller.attempt(endpoint, _PROBE, PROBE_TIMEOUT_S)
    except ClientError as error:
        return error
    return None


async def can_reopen_streams(client: Client) -> bool:
    """Returns whether the preferred member accepts the client's token. An open stream outlives its token."""
    if not client.caller.token:
        return True
    return not isinstance(await _probe(client, client.caller.choice.pinned), InvalidAuthToken | AuthStoreOld)


class Failover:
    """Directs new requests away from a member that does not serve a read while another member does."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._checks: dict[Endpoint, asyncio.Task[bool]] = {}
        self._connection_checks: dict[Connection, asyncio.Task[None]] = {}
        self._failed_at: dict[Endpoint, float] = {}
        self._suspicion_task: asyncio.Task[None] | None = None

    @property
    def has_one_endpoint(self) -> bool:
        return len(self._client.caller.choice.endpoints) == 1

    def has_failed_recently(self, endpoint: Endpoint) -> bool:
        return asyncio.get_running_loop().time() - self._failed_at.get(endpoint, -math.inf) < SUSPICION_S

    async def has_failed(self, endpoint: Endpoint) -> bool:
        """Probes a member, which takes at least LATE_S. Concurrent calls share the probes."""
        if endpoint not in self._checks or self._checks[endpoint].done():
            self._checks[endpoint] = asyncio.create_task(self._check(endpoint))
        return await asyncio.shield(self._checks[endpoint])

    async def is_replaced(self, stream: Stream[Any, Any]) -> bool:
        """Replaces the stream's connection if it is silent, which takes at least LATE_S. The only endpoint may be a
        load balancer, through which a new connection reaches another member. Concurrent calls share the check."""

        async def check() -> None:
            try:
                await asyncio.gather(stream.replace_if_silent(LATE_S), asyncio.sleep(LATE_S))
            finally:
                del self._connection_checks[stream.connection]

        if stream.connection not in self._connection_checks:
            self._connection_checks[stream.connection] = asyncio.create_task(check())
        await asyncio.shield(self._connection_checks[stream.connection])
        return stream.is_replaced

    def suspect(self) -> None:
        """Probes the preferred member in the background for about SUSPICION_S, because a unary RPC is late."""
        if self._suspicion_task is None or self._suspicion_task.done():
            self._suspicion_task = asyncio.create_task(self._check_preferred())

    async def _check_preferred(self) -> None:
        for _ in range(round(SUSPICION_S / LATE_S)):
            if await self.has_failed(self._client.caller.order()[0]):
                return

    async def _check(self, endpoint: Endpoint) -> bool:
        choice = self._client.caller.choice
        others = [other for other in self._client.caller.order() if other != endpoint]
        working: list[Endpoint] = []

        async def probe(member: Endpoint) -> None:
            error = await _probe(self._client, member)
            if error is None or not error.elsewhere:
                working.append(member)

        probes = [asyncio.create_task(probe(endpoint))] if others else []
        try:
            await asyncio.sleep(LATE_S)
            if working or not others:
                return False
            probes += [asyncio.create_task(probe(other)) for other in others]
            while not working and (pending := [task for task in probes if not task.done()]):
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.sleep(LATE_S)  # After an election, all members recover at about the same time.
        finally:
            for task in probes:
                task.cancel()
        if not working or endpoint in working:
            return False
        if not self.has_failed_recently(endpoint):
            log.warn("a member does not serve requests: using another member", endpoint=endpoint.name)
        self._failed_at[endpoint] = now = asyncio.get_running_loop().time()
        choice.failed(endpoint, now)
        if choice.pinned not in working:
            choice.answered(working[0])
        return True

    async def close(self) -> None:
        tasks = [
            task
            for task in (self._suspicion_task, *self._checks.values(), *self._connection_checks.values())
            if task
        ]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class ResponseTimer:
    """Calls `leave` repeatedly while a response on a stream is late and the stream's member has failed."""

    def __init__(self, failover: Failover, leave: Callable[[Stream[Any, Any]], Awaitable[None]]) -> None:
        self._failover = failover
        self._leave = leave
        self._responsive_stream: Stream[Any, Any] | None = None
        self._pending: asyncio.TimerHandle | asyncio.Task[None] | None = None

    def start(self, stream: Stream[Any, Any], late_s: float = LATE_S) -> None:
        """Starts the timer, unless it is running."""
        if self._pending is None:
            self._pending = asyncio.get_running_loop().call_later(late_s, self._expire, stream)

    def responded(self, stream: Stream[Any, Any] | None) -> None:
        self._responsive_stream = stream
        self.stop()

    def stop(self) -> None:
        if self._pending is not None:
            self._pending.cancel()
            self._pending = None

    def _expire(self, stream: Stream[Any, Any]) -> None:
        self._pending = asyncio.create_task(self._check(stream))

    async def _check(self, stream: Stream[Any, Any]) -> None:
        while True:
            # The members behind one host name cannot be probed separately. A stream that has never responded stays,
            # or a slow cluster could never complete a request.
            if (
                self._failover.has_one_endpoint
                and stream.has_alternatives
                and stream is self._responsive_stream
            ):
                await asyncio.sleep(4 * LATE_S)
            elif self._failover.has_one_endpoint:
                if not await self._failover.is_replaced(stream):
                    continue
            elif not await self._failover.has_failed(stream.endpoint):
                continue
            await self._leave(stream)
