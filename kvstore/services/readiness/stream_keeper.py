"""Keeps one key announced through the service kvstore.v1.Readiness: one stream announces the key, renews its lease and
withdraws it.

If the stream breaks, the key is announced again under the same lease on a new stream, to another member if possible.
The store keeps the key for the grace period, so readers do not notice. A stream or connection that the announcer gives
up stays open for another TTL, because closing it would start the grace period.

stream_machine.py decides what to send. This module owns the stream and the timers.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable

from kvstore.client import Client, ClientError
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import (
    ConnectionLost,
    InstanceTaken,
    LeaseNotFound,
    PermissionDenied,
    RequestTimeout,
    Unimplemented,
)
from kvstore.client.lease import renew_at_any
from kvstore.client.rpc.methods import ANNOUNCE, FENCE, LEASE_REVOKE
from kvstore.client.rpc.permissions import advise
from kvstore.client.rpc.reconnect import reconnecting
from kvstore.client.transport.stream import Stream
from kvstore.pb.etcdserverpb_pb2 import LeaseRevokeRequest, PutRequest
from kvstore.pb.readiness_pb2 import AnnounceRequest, AnnounceResponse
from kvstore.services.readiness.stream_machine import Record, State, StreamMachine

# All instances of a process are renewed at the same time, so that the store reads and writes once for all of them.
# The phase is random, which spreads the renewals of different processes.
RENEWAL_PHASE = random.random()
TTL_STEP_MS = 500
"""An extension of the TTL lengthens the renewal interval only in whole multiples of this many milliseconds."""

log = logging.getLogger(__name__)
AnnounceStream = Stream[AnnounceRequest, AnnounceResponse]


class StreamKeeper[R: Record]:
    """Holds a record on a stream. A subclass decides what the responses and errors mean for its kind of record."""

    def __init__(
        self, client: Client, ttl_ms: int, grace_ms: int, encode: Callable[[R], bytes], *, take_over: bool
    ) -> None:
        self._caller = client.caller
        self._ttl_ms = ttl_ms
        lease_id = random.SystemRandom().getrandbits(63) | 1
        self._machine = StreamMachine(lease_id, ttl_ms, grace_ms, encode, take_over=take_over)
        self._stream: AnnounceStream | None = None
        self._has_lease = False  # the store has confirmed the lease, on this stream or an earlier one
        self._has_renewed = False  # the latest stream has renewed the lease

    async def _pause(self, error: ClientError) -> None:
        """Waits before the next attempt, after all endpoints have failed."""
        raise NotImplementedError

    def _on_response(self, state: State, response: AnnounceResponse, announcing: R | None) -> None:
        """Takes a response, with the state and the pending announcement that the machine had before it."""

    def _on_withdrawn(self) -> None:
        """Is called once the store has deleted the key on request."""

    async def _on_connected(self, endpoint: Endpoint) -> None:
        """Is awaited before anything is announced on a new connection."""

    async def _on_canceled(self, stream: AnnounceStream) -> None:
        """May send a last request. Otherwise the key stays for its grace period."""

    async def _keep(self) -> None:
        """Runs until it is canceled. Raises InstanceTaken, and Unimplemented if the store lacks the service."""
        await reconnecting(
            self._caller,
            self._use_stream,
            lambda failures: self._pause(list(failures.values())[-1]),
            is_final=lambda error: isinstance(error, Unimplemented | InstanceTaken),
            has_served=lambda: self._has_renewed,
        )

    async def _use_stream(self, endpoint: Endpoint) -> None:
        """Keeps the instance announced on one stream until the stream fails, and raises that error."""
        self._has_renewed = False
        await self._on_connected(endpoint)
        machine, cause = self._machine, None
        stream = self._stream = self._caller.open_stream(endpoint, ANNOUNCE)
        try:
            self._send(machine.opened())
            while True:
                stream.reserve(machine.granted_ttl_ms / 1000)
                interval_s = renewal_interval_s(self._ttl_ms, machine.granted_ttl_ms)
                pause_s = renewal_pause_s(interval_s, asyncio.get_running_loop().time())
                if machine.state is State.REVOKING:
                    await self._revoke()
                # wait() also returns True if the stream has ended, in which case the read raises the error.
                elif machine.awaits_response or await stream.wait(pause_s):
                    self._receive(await self._read(stream))
                else:
                    self._send(machine.renewal_due())
        except ClientError as error:
            cause = error
            if machine.wanted is not None:  # an announcement needs the same permission as a put
                advise(error, ANNOUNCE.path, PutRequest(key=machine.wanted.key))
            raise
        except asyncio.CancelledError:
            await self._on_canceled(stream)
            raise
        finally:
            self._stream = None
            if isinstance(cause, RequestTimeout | ConnectionLost):
                was_announcing = machine.state is State.ANNOUNCING
                asyncio.get_running_loop().call_later(
                    machine.granted_ttl_ms / 1000, self._close, stream, was_announcing
                )
            else:
                stream.cancel()
            machine.closed(cause)

    def _close(self, stream: AnnounceStream, was_announcing: bool) -> None:
        """Closes a stream that was given up one TTL ago."""
        stream.cancel()
        if was_announcing:
            self._send(self._machine.repeat())

    def _send(self, request: AnnounceRequest | None) -> None:
        if request is not None and self._stream is not None:
            with contextlib.suppress(ClientError):  # the next read raises the same error
                self._stream.put(request)
            self._stream.wake()

    async def _read(self, stream: AnnounceStream) -> AnnounceResponse:
        machine = self._machine
        timeout_s = max(self._ttl_ms / 1000, self._caller.settings.timeout_s) * machine.patience
        # The member or the network may hang. Fail over before the lease expires: wait a sixth of the TTL for the
        # response, and another sixth for the check of the connection.
        late_s = machine.granted_ttl_ms / 6000 * machine.patience
        if not self._has_lease or await stream.wait(late_s):
            return await stream.read(timeout_s)
        failover_task = asyncio.create_task(self._fail_over(stream, late_s), name="failover")
        try:
            if not await stream.wait(timeout_s):
                stream.give_up_if_silent()
                raise stream.blame(RequestTimeout(f"{stream.endpoint.name} does not respond in time"))
        finally:
            failover_task.cancel()
        return await stream.read(0)

    async def _fail_over(self, stream: AnnounceStream, late_s: float) -> None:
        """Checks the connection and keeps the lease alive through the other members while a response is late.

        A member that is cut off from the leader still answers the check. The stream is given up if another member
        renews the lease `late_s` sooner than the stream's member. If the whole cluster is slow, the stream stays,
        because moving it costs a write."""
        machine, choice = self._machine, self._caller.choice

        async def renew_elsewhere() -> None:
            others = [endpoint for endpoint in self._caller.order() if endpoint != stream.endpoint]
            # A withdrawal must not prolong the lease. The response for lease 0 also shows that a member works.
            lease_id = machine.lease_id if machine.state in (State.RENEWING, State.ANNOUNCING) else 0
            # A distant member needs several round trips for a new connection.
            working = await renew_at_any(self._caller, lease_id, others, 4 * late_s)
            await asyncio.sleep(late_s)
            if working is not None:
                choice.answered(working)
                stream.give_up_if_silent()
            # The members behind a single host name cannot be asked separately.
            if machine.state is State.RENEWING and (working or (not others and stream.has_alternatives)):
                log.info("%s does not renew the lease; moving to another member", stream.endpoint.name)
                stream.wake()

        while True:
            await asyncio.gather(stream.replace_if_silent(late_s), renew_elsewhere())

    def _receive(self, response: AnnounceResponse) -> None:
        """Passes a response to the state machine, and reports its effect."""
        state, announcing = self._machine.state, self._machine.announcing
        self._send(self._machine.received(response))
        match state, response.kind:
            case State.ANNOUNCING, AnnounceResponse.ANNOUNCED:
                self._has_lease = True
            case State.RENEWING, AnnounceResponse.RENEWED:
                self._has_renewed = True
            case State.RENEWING, AnnounceResponse.LOST:
                self._has_lease = False
            case State.WITHDRAWING | State.LEAVING, AnnounceResponse.WITHDRAWN:
                self._has_lease = False
                self._on_withdrawn()
        self._on_response(state, response, announcing)

    async def _revoke(self) -> None:
        # In a forked process, this caller is closed and revokes nothing.
        if (fence := self._machine.fence()) is not None:
            # etcd lacks the RPC, and a user who may not announce needs no fence.
            with contextlib.suppress(Unimplemented, PermissionDenied):
                await self._caller.write(FENCE, fence)
        with contextlib.suppress(LeaseNotFound):
            await self._caller.write(LEASE_REVOKE, LeaseRevokeRequest(ID=self._machine.lease_id))
        self._send(self._machine.revoked())
        self._has_lease = False
        self._on_withdrawn()


def renewal_interval_s(wanted_ttl_ms: int, granted_ttl_ms: int) -> float:
    """Returns about a third of the granted TTL. The store extends each instance's TTL by a slightly different amount,
    so the extension is rounded down to let the instances of a process still renew together."""
    return (granted_ttl_ms - (granted_ttl_ms - wanted_ttl_ms) % TTL_STEP_MS) / 3000


def renewal_pause_s(interval_s: float, now: float, phase: float = RENEWAL_PHASE) -> float:
    """Returns the seconds until the next renewal, which are between 0.1 and 1.1 times `interval_s`."""
    pause_s = interval_s - (now + phase * interval_s) % interval_s
    return pause_s if pause_s >= interval_s / 10 else pause_s + interval_s
