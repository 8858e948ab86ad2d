"""Registers an instance through the service kvstore.v1.Readiness: one stream announces it, renews its lease and
withdraws it.

The stream is opened while the instance is still starting, so that an announcement takes a single round trip. If
the stream breaks, the instance is announced again under the same lease on a new stream, to another member if possible.
The store keeps the instance for the grace period, so readers do not notice.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from dataclasses import replace
from typing import Any

from kvstore.client import Client, ClientError
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import ConnectionLost, InstanceTaken, LeaseNotFound, RequestTimeout, Unimplemented
from kvstore.client.rpc.methods import ANNOUNCE, LEASE_REVOKE
from kvstore.client.rpc.reconnect import reconnecting
from kvstore.client.transport.stream import Stream
from kvstore.pb.etcdserverpb_pb2 import LeaseRevokeRequest
from kvstore.pb.readiness_pb2 import Announcement, AnnounceRequest, AnnounceResponse, KeepAlive, Withdraw
from kvstore.services.readiness.retry_backoff import RetryBackoff
from kvstore.services.readiness.taken_names import FreeName, SharedName, name_taken_error, until_free
from kvstore.services.readiness.terms import LINGERING, WITHDRAW_TIMEOUT_S, Terms, log_announced
from kvstore.shared.instance import Instance, encode

MAX_PATIENCE = 8
STANDBY_RETRY_S = 1.0
"""Seconds between a standby announcer's attempts to announce a container that another announcer has registered. The
store sends no event when that other announcer crashes, until its grace period ends."""
# All instances of a process are renewed at the same time, so that the store reads and writes once for all of them.
# The phase is random, which spreads the renewals of different processes.
RENEWAL_PHASE = random.random()

log = logging.getLogger(__name__)
AnnounceStream = Stream[AnnounceRequest, AnnounceResponse]


class StreamRegistration:
    """Holds the instance on a stream. run() raises Unimplemented, before it announces anything, if the store does not
    have the service."""

    def __init__(self, client: Client, terms: Terms) -> None:
        self._client = client
        self._caller = client.caller
        self._terms = terms
        self._ttl_ms = terms.ttl_ms
        self._patience = 1  # multiplier for response timeouts
        self._granted_ttl_ms = terms.ttl_ms  # longer if the store has very many instances to renew
        self._wanted: Instance | None = None
        # The instance as the store holds it; None: it is not announced.
        self.announced: Instance | None = None
        self._changed = False
        self._wants_another = asyncio.Event()
        self._stream: AnnounceStream | None = None
        # All streams use the same lease ID, by which the store recognizes that a new stream continues an old one.
        self._lease_id = random.SystemRandom().getrandbits(63) | 1
        self._may_be_stored = False  # whether an instance may exist under this lease
        self._stored_key = b""  # its key
        self._is_held = False  # whether it was announced on this stream, and not on an earlier one
        self._is_idle = False  # no response is pending, so hold() may send a request
        self._announcing: Instance | None = None  # an announcement whose response is pending
        self._is_withdrawing = False  # the response to a withdrawal is pending
        # Cleared after the first success. Otherwise two announcers would take the name from each other forever.
        self._take_over = terms.take_over
        self._has_announced = False
        self._is_standby = False
        self.linger_ms = 0  # how long the instance stays in the store after run() is cancelled
        self._has_old_login = False  # the user's password has changed since the login
        self._backoff = RetryBackoff("retrying")

    def hold(self, instance: Instance | None) -> None:
        """Sets the instance to register, or None to withdraw it. If the stream is idle, the request is sent
        immediately, because waking the task would take half a millisecond on a busy event loop."""
        self._wanted = instance
        self._changed = True
        self._wants_another.set()
        stream = self._stream
        if stream is None:
            return
        if self._is_idle and instance != self.announced:
            self._is_idle = False
            with contextlib.suppress(ClientError):  # run() gets the same error
                if instance is None:
                    self._withdraw(stream)
                else:
                    self._announce(stream, instance)
        stream.wake()

    async def run(self) -> None:
        """Runs until canceled, and then withdraws the instance."""
        try:
            await self._keep_announced()
        except asyncio.CancelledError:
            if self._may_be_stored and not self.linger_ms:
                await self._revoke_at_the_end()
            raise

    async def _keep_announced(self) -> None:
        async def pause(failures: dict[Endpoint, ClientError]) -> None:
            await self._backoff.failed(list(failures.values())[-1])

        def is_final(error: ClientError) -> bool:
            return isinstance(error, Unimplemented | InstanceTaken)

        while True:
            try:
                await reconnecting(self._caller, self._use_stream, pause, is_final=is_final)
            except FreeName:
                self._take_over = True
            except InstanceTaken as conflict:
                if (error := await self._leave_to_the_other(conflict)) is not None:
                    await self._backoff.failed(error)

    async def _leave_to_the_other(self, conflict: InstanceTaken) -> ClientError | None:
        """Handles a name conflict by taking over or waiting for the name, if possible. Returns the error to report, if
        any."""
        wanted = self._wanted
        retry_s = None
        if isinstance(conflict, SharedName) and wanted is not None and wanted.name:
            # Another announcer has registered this container. The newer announcer takes over so that the older one can
            # be stopped. An announcer does this only once.
            if wanted.is_serving and not self._has_announced:
                self._take_over = True
                return None
            if not self._is_standby:
                log.info("another announcer has this container; standing by")
            self._is_standby, retry_s = True, STANDBY_RETRY_S
        elif isinstance(conflict, SharedName):
            log.info("%s; this process takes over when that one exits", conflict)
            self._terms.on_shared()
        elif wanted is not None and wanted.is_serving:
            return conflict
        self._wants_another.clear()
        waits: list[asyncio.Task[Any]] = [asyncio.create_task(self._wants_another.wait())]
        if wanted is not None:
            waits.append(asyncio.create_task(until_free(self._client, wanted)))
        try:
            await asyncio.wait(waits, timeout=retry_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()
            done = await asyncio.gather(*waits, return_exceptions=True)
        return next((problem for problem in done if isinstance(problem, ClientError)), None)

    async def _use_stream(self, endpoint: Endpoint) -> None:
        """Keeps the instance announced on one stream until the stream fails, and raises that error."""
        await self._terms.on_connected(endpoint)
        stream = self._stream = self._caller.open_stream(endpoint, ANNOUNCE)
        self.announced, self._announcing = None, None  # on this stream
        self._is_held = self._is_withdrawing = False
        try:
            if self._may_be_stored and self._wanted is not None and self._wanted.key != self._stored_key:
                await self._revoke()
            if not self._may_be_stored:
                # An empty withdrawal tests whether the store has the service while the instance is still starting.
                await self._ask(stream, AnnounceRequest(withdraw=Withdraw()))
                self._backoff.reached()
            while True:
                await self._step(stream)
        except asyncio.CancelledError:
            if self._is_held and self.linger_ms:
                await self._linger(stream)
            elif self._is_held:
                await self._withdraw_at_the_end(stream)
            raise
        finally:
            self._stream = None
            await stream.close()

    async def _step(self, stream: AnnounceStream) -> None:
        """Takes one step toward the desired state. If there is nothing to do, waits until the lease is due for renewal
        and renews it."""
        self._changed = False
        wanted = self._wanted
        if self._is_withdrawing:
            await self._read(stream)
            self._withdrawn()
        elif self._announcing is not None:
            await self._read_announced(stream, self._announcing)
        elif wanted is not None and wanted != self.announced:
            self._announce(stream, wanted)
            await self._read_announced(stream, wanted)
        elif wanted is None and self._is_held:
            self._withdraw(stream)
        elif wanted is None and self._may_be_stored:
            await self._revoke()
        elif not await self._wait(stream) and self.announced is not None:
            answer = await self._ask(stream, AnnounceRequest(keep_alive=KeepAlive()))
            if answer.kind == AnnounceResponse.LOST:
                log.warning("the lease is lost; announcing again")
                self.announced = None

    async def _wait(self, stream: AnnounceStream) -> bool:
        """Waits until the next renewal, or returns True early if the desired instance changes. If the stream breaks,
        its error is raised immediately, because the grace period has already begun."""
        self._is_idle = True
        try:
            if (
                await stream.wait(
                    renewal_pause_s(self._granted_ttl_ms / 3000, asyncio.get_running_loop().time())
                )
                and self._announcing is None
                and not self._is_withdrawing
            ):
                await stream.read(None)
        finally:
            self._is_idle = False
        return self._changed

    def _announce(self, stream: AnnounceStream, instance: Instance) -> None:
        self._may_be_stored = self._is_held = True
        self._announcing, self._stored_key = instance, instance.key
        request = Announcement(
            key=instance.key,
            value=encode(instance),
            lease_id=self._lease_id,
            ttl_ms=self._ttl_ms,
            grace_ms=self._terms.grace_ms,
            take_over=self._take_over,
        )
        stream.put(AnnounceRequest(announce=request))

    def _withdraw(self, stream: AnnounceStream) -> None:
        stream.put(AnnounceRequest(withdraw=Withdraw()))
        self._is_withdrawing = True

    async def _read_announced(self, stream: AnnounceStream, instance: Instance) -> None:
        """Reads the response to an announcement. Raises InstanceTaken."""
        try:
            answer = await self._read(stream)
        except InstanceTaken:
            self._may_be_stored = self._is_held = False
            raise name_taken_error(instance, await self._stored_value(instance)) from None
        self.announced, self._announcing, self._take_over = instance, None, False
        self._has_announced, self._is_standby = True, False
        self._backoff.succeeded()
        log_announced(instance, answer.header.revision)
        self._terms.on_lease(self._lease_id, instance)

    async def _stored_value(self, instance: Instance) -> bytes | None:
        with contextlib.suppress(ClientError):
            found = await self._client.get(instance.key)
            return found.kvs[0].value if found.kvs else None
        return None

    async def _revoke(self) -> None:
        """Withdraws an instance announced on an earlier stream by revoking its lease. A new stream can only resume such
        an announcement, not withdraw it."""
        with contextlib.suppress(
            LeaseNotFound
        ):  # In a forked process, this caller is closed and revokes nothing.
            await self._caller.write(LEASE_REVOKE, LeaseRevokeRequest(ID=self._lease_id))
        self._withdrawn()

    async def _linger(self, stream: AnnounceStream) -> None:
        """Extends the grace period, which begins when the stream is closed, to linger_ms."""
        assert self._wanted is not None, "only a serving instance lingers"
        request = Announcement(
            key=self._wanted.key,
            value=encode(replace(self._wanted, answer=LINGERING)),
            lease_id=self._lease_id,
            ttl_ms=max(self.linger_ms, self._ttl_ms),
            grace_ms=self.linger_ms,
        )
        try:
            stream.put(AnnounceRequest(announce=request))
            pending = 1 if self._announcing is None else 2
            while pending:
                pending -= (await stream.read(WITHDRAW_TIMEOUT_S)).kind == AnnounceResponse.ANNOUNCED
        except InstanceTaken:
            pass  # the successor has taken over already
        except ClientError as error:
            log.warning("the store has not confirmed that the instance stays registered: %s", error)

    async def _withdraw_at_the_end(self, stream: AnnounceStream) -> None:
        """Withdraws the instance on shutdown. If the stream does not respond, _revoke_at_the_end() is the fallback."""
        limit_s = WITHDRAW_TIMEOUT_S / 4
        with contextlib.suppress(ClientError):
            if not self._is_withdrawing:
                self._withdraw(stream)
            if not await stream.wait(limit_s):
                await stream.must_respond(limit_s)
            while (await stream.read(limit_s)).kind != AnnounceResponse.WITHDRAWN:
                pass  # skip responses to earlier requests
            self._withdrawn()

    async def _revoke_at_the_end(self) -> None:
        try:  # before Python 3.11.3, asyncio.timeout() does not work in a task that is being cancelled
            await asyncio.wait_for(self._revoke(), WITHDRAW_TIMEOUT_S / 2)
        except (ClientError, TimeoutError) as error:
            reason = str(error) or "no answer in time"
            log.warning("could not withdraw (%s); the store deletes it within %d ms", reason, self._ttl_ms)

    def _withdrawn(self) -> None:
        self._may_be_stored = self._is_held = self._is_withdrawing = False
        self.announced = None
        self._terms.on_lease(0, None)
        log.info("withdrawn")

    async def _ask(self, stream: AnnounceStream, request: AnnounceRequest) -> AnnounceResponse:
        await stream.write(request)
        return await self._read(stream)

    async def _read(self, stream: AnnounceStream) -> AnnounceResponse:
        timeout_s = max(self._ttl_ms / 1000, self._caller.settings.timeout_s)
        try:
            if self.announced is not None:
                # The member or the network may hang. Fail over to another member before the lease expires.
                limit_s = self._granted_ttl_ms / 6000 * self._patience
                if not await stream.wait(limit_s):
                    await stream.must_respond(limit_s)
            answer = await stream.read(timeout_s * self._patience)
        except (RequestTimeout, ConnectionLost):
            # The store may be overloaded by thousands of starting instances, and quick retries would make that worse.
            self._patience = min(2 * self._patience, MAX_PATIENCE)
            raise
        if answer.old_login and not self._has_old_login:
            log.warning(
                "user %s has a new password: configure it for this process before its connection to the store breaks",
                self._caller.settings.user,
            )
        self._has_old_login = answer.old_login
        self._patience = 1
        self._granted_ttl_ms = max(answer.ttl_ms, self._ttl_ms)
        self._backoff.ttl_s = self._granted_ttl_ms / 1000
        return answer


def renewal_pause_s(every_s: float, now: float, phase: float = RENEWAL_PHASE) -> float:
    """Returns the seconds until the next renewal, which are between 0.1 and 1.1 times `every_s`."""
    pause_s = every_s - (now + phase * every_s) % every_s
    return pause_s if pause_s >= every_s / 10 else pause_s + every_s
