"""Lease.LeaseKeepAlive for the gRPC proxy's clients. All clients with the same token share one upstream stream.

    client ─► RenewalStream ─┐
    client ─► RenewalStream ─┴► SharedStream ─► cluster

At most one request per lease is in flight. Renewals that arrive meanwhile share the next request. They must not share
the one in flight: a client counts the TTL from when it sent its renewal, and the leader may have restarted it earlier.
"""

import asyncio
import contextlib
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvstore.client import Client, ClientError, NoLeader
from kvstore.client.errors import Unreachable
from kvstore.client.rpc.methods import LEASE_KEEP_ALIVE
from kvstore.client.transport.stream import Stream
from kvstore.pb.etcdserverpb_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from kvstore.relay.failover import Failover, ResponseTimer, can_reopen_streams
from kvstore.relay.source_pool import NO_LEADER_AFTER_S
from kvstore.relay.upstream import (
    IDLE_S,
    IdleTimer,
    Upstream,
    as_client_error,
    open_stream,
    repeat,
    requires_leader,
    token_of,
)
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod
from kvstore.shared.backoff import Backoff

BACKOFF_S: Final = (0.05, 1.0)  # initial and maximum delay between attempts to reach a member


class SharedStream:
    """A shared upstream stream. Whenever it breaks, it is reopened and the pending requests are sent again."""

    def __init__(self, client: Client, failover: Failover) -> None:
        self.clients: set[RenewalStream] = set()
        self.idle = IdleTimer()
        self._client = client
        # The clients that wait for a response, and those whose request has yet to be sent, by lease ID.
        self._in_flight: dict[int, list[RenewalStream]] = {}
        self._unsent: dict[int, list[RenewalStream]] = {}
        self._stream: Stream[Any, Any] | None = None
        self._timer = ResponseTimer(failover, self._leave)
        self._failing_since: float | None = None  # when an attempt to send the waiting renewals first failed
        self._task = asyncio.get_running_loop().create_task(self._run())

    def renew(self, lease_id: int, client: RenewalStream) -> None:
        self._unsent.setdefault(lease_id, []).append(client)
        self._send_next(lease_id)

    def _send_next(self, lease_id: int) -> None:
        if self._stream is None or lease_id in self._in_flight or lease_id not in self._unsent:
            return
        self._in_flight[lease_id] = self._unsent.pop(lease_id)
        self._timer.start(self._stream)
        # If the stream has ended, _run() sends the request on the next one.
        with contextlib.suppress(ClientError):
            self._stream.put(LeaseKeepAliveRequest(ID=lease_id))

    async def _run(self) -> None:
        backoff = Backoff(*BACKOFF_S)
        while True:
            try:
                self._stream = await open_stream(self._client, LEASE_KEEP_ALIVE)
                for lease_id in list(self._unsent):
                    self._send_next(lease_id)
                while True:
                    self._deliver_response(await self._stream.read(None))
                    backoff.reset()
            except Exception as error:
                client_error = as_client_error(error)
                if self._stream is not None and client_error.elsewhere:
                    self._client.caller.note(self._stream.endpoint, client_error)
                self._drop_stream()
                if client_error.elsewhere:
                    self._report_outage(client_error)
                else:  # Retrying on another member would not help.
                    self._fail(client_error)
            await asyncio.sleep(backoff.next_s())

    async def _leave(self, stream: Stream[Any, Any]) -> None:
        """Leaves a failed member. A stream that has outlived its token cannot be replaced, so it waits for the member
        for as long as its clients do."""
        is_abandoned = any(not self.clients.issuperset(waiting) for waiting in self._in_flight.values())
        if is_abandoned or await can_reopen_streams(self._client):
            stream.cancel()

    def _report_outage(self, cause: ClientError) -> None:
        """Ends the streams that require a leader once renewals have failed for NO_LEADER_AFTER_S."""
        now = asyncio.get_running_loop().time()
        if self._failing_since is None:
            self._failing_since = now if self._unsent else None
        elif now - self._failing_since > NO_LEADER_AFTER_S:
            # etcd's Go client can stop renewing after "no leader", which a member's restart must not cause.
            error = cause if isinstance(cause, NoLeader) else Unreachable("kvstore: no member can be reached")
            for client in [client for client in self.clients if client.requires_leader]:
                client.fail(error)
            for waiting in self._unsent.values():  # Clients reconnect throughout the outage.
                waiting[:] = [client for client in waiting if client in self.clients]

    def _drop_stream(self) -> None:
        self._timer.stop()
        self._stream = None
        for lease_id, clients in self._in_flight.items():
            self._unsent[lease_id] = clients + self._unsent.get(lease_id, [])
        self._in_flight.clear()

    def _deliver_response(self, response: LeaseKeepAliveResponse) -> None:
        encoded = response.SerializeToString()
        for client in self._in_flight.pop(response.ID, ()):
            client.answer(encoded)
        self._failing_since = None
        self._timer.responded(self._stream)
        if self._in_flight and self._stream is not None:
            self._timer.start(self._stream)
        self._send_next(response.ID)

    def _fail(self, problem: ClientError) -> None:
        self._failing_since = None
        waiting_clients, self._unsent = self._unsent, {}
        for client in {client for waiting in waiting_clients.values() for client in waiting}:
            client.fail(problem)

    async def close(self) -> None:
        self._timer.stop()
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class LeaseRenewals:
    """The proxy's LeaseKeepAlive service. run() closes shared streams that no longer have clients."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._shared: dict[str, SharedStream] = {}  # by token

    def methods(self) -> Methods:
        return {LEASE_KEEP_ALIVE.path: StreamMethod(self.open)}

    @property
    def client_count(self) -> int:
        return sum(len(shared.clients) for shared in self._shared.values())

    def open(self, call: StreamCall) -> RenewalStream:
        token = token_of(call.metadata)
        if token not in self._shared:
            self._shared[token] = SharedStream(self._upstream.acquire(token), self._upstream.failover)
        return RenewalStream(self._shared[token], call)

    async def run(self) -> None:
        await repeat(IDLE_S / 4, self.close_idle)

    async def close_idle(self, now: float) -> None:
        for token, shared in list(self._shared.items()):
            if shared.idle.has_expired(now, is_used=bool(shared.clients)):
                del self._shared[token]
                await shared.close()
                await self._upstream.release(token)

    async def close(self) -> None:
        for shared in self._shared.values():
            await shared.close()


class RenewalStream:
    """One client's stream."""

    def __init__(self, shared: SharedStream, call: StreamCall) -> None:
        self.requires_leader = requires_leader(call.metadata)
        self._shared = shared
        self._call = call
        self._unanswered_count = 0
        self._is_half_closed = False
        shared.clients.add(self)

    def message(self, data: bytes) -> None:
        try:
            request = LeaseKeepAliveRequest.FromString(data)
        except DecodeError as error:
            self._finish(Status.INTERNAL, f"grpc: error unmarshalling request: {error}")
            return
        self._unanswered_count += 1
        self._shared.renew(request.ID, self)

    def answer(self, encoded: bytes) -> None:
        self._unanswered_count -= 1
        self._call.send(encoded)
        self._finish_if_done()

    def fail(self, problem: ClientError) -> None:
        self._finish(problem.code, problem.message)

    def half_closed(self) -> None:
        self._is_half_closed = True
        self._finish_if_done()

    def _finish_if_done(self) -> None:
        if self._is_half_closed and not self._unanswered_count:
            self._finish(Status.OK, "")

    def _finish(self, status: int, text: str) -> None:
        self._shared.clients.discard(self)
        self._call.finish(status, text)

    def cancelled(self) -> None:
        self._shared.clients.discard(self)

    def drained(self) -> None:
        """Does nothing, because one small response per request needs no flow control."""
