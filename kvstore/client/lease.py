"""Lease RPCs, and a session that keeps a lease alive.

A session considers its lease lost when the server says so, or when a full TTL has passed since the last acknowledged
renewal was sent. The server restarts the TTL only after it receives a renewal, so `is_lost` becomes true no later than
the lease expires, even if the event loop was blocked or the host was suspended. The event `lost` is set only when the
loop runs again. After a suspend, the event can lag behind `is_lost` by up to a third of the TTL.

A store that restarts or elects a leader gives every lease a full TTL, so a lost lease may still exist. The lease of a
lock is then left to expire, so that the next holder can take over. A plain lease is renewed until the store says that
it has ended.
"""

import asyncio
import contextlib
import functools
import logging
import math
import time
from collections.abc import Sequence

from kvstore.client import results
from kvstore.client.arguments import message
from kvstore.client.endpoints import Endpoint
from kvstore.client.errors import (
    ClientClosed,
    ClientError,
    LeaseLost,
    LeaseNotFound,
    RequestTimeout,
    repeatable,
)
from kvstore.client.requests import UnopenedId
from kvstore.client.rpc.caller import Caller, summary
from kvstore.client.rpc.methods import LEASE_GRANT, LEASE_KEEP_ALIVE, LEASE_REVOKE
from kvstore.client.rpc.repeat import ATTEMPTS_MAX, until_known
from kvstore.client.threads.cancellation import cancel_from_any_thread, spawn, stop, take
from kvstore.client.threads.resource import Resource
from kvstore.client.transport.stream import Stream
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import Status

REVOKE_TIMEOUT_S = 2.0
RENEWAL_POLL_S = 0.01
RETRY_S = 0.2
log = logging.getLogger(__name__)
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def _now() -> float:
    """Returns seconds on a clock that keeps running while the host is suspended. On Linux, the event loop's clock stops
    during a suspend."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


async def grant(caller: Caller, ttl_s: float, lease_id: int = 0) -> results.Lease:
    """Creates a lease. The protocol counts in whole seconds, so `ttl_s` is rounded up."""
    request = message(pb.LeaseGrantRequest, TTL=math.ceil(ttl_s), ID=lease_id)
    response = await caller.write(LEASE_GRANT, request)
    return results.Lease(response.ID, response.TTL)


async def keep_alive_once(
    caller: Caller, lease_id: int, *, timeout_s: float | None = None
) -> pb.LeaseKeepAliveResponse:
    """Renews the lease, retrying on other endpoints because a renewal is idempotent. Raises LeaseNotFound."""
    with contextlib.closing(Renewals(caller, lease_id)) as renewals:
        return await renewals.renew(caller.settings.timeout_s if timeout_s is None else timeout_s)


async def renew_at_any(
    caller: Caller, lease_id: int, endpoints: Sequence[Endpoint], timeout_s: float
) -> Endpoint | None:
    """Sends a renewal to all `endpoints` concurrently. Returns the first that delivers the leader's response, even if
    the lease no longer exists, or None if all fail or time out."""

    async def renew(endpoint: Endpoint) -> Endpoint:
        with contextlib.closing(Renewals(caller, lease_id)) as renewals:
            await renewals._renew_at(endpoint, timeout_s)
        return endpoint

    pending = attempts = {asyncio.create_task(renew(endpoint)) for endpoint in endpoints}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                with contextlib.suppress(ClientError):
                    return attempt.result()
        return None
    finally:
        for attempt in attempts:
            attempt.cancel()


async def _revoke(caller: Caller, lease: results.Lease) -> None:
    # Revoking is idempotent, so it is sent like a read, which is retried on other endpoints. An error means that the
    # lease is already gone, or that no member is reachable, in which case the lease expires.
    with contextlib.suppress(ClientError):
        request = message(pb.LeaseRevokeRequest, ID=lease.id)
        await caller.read(LEASE_REVOKE, request, timeout_s=min(REVOKE_TIMEOUT_S, lease.ttl_s))


class Renewals:
    """Sends the renewals of one lease over one stream, for as long as the stream lasts."""

    def __init__(self, caller: Caller, lease_id: int) -> None:
        self._caller = caller
        self._request = message(pb.LeaseKeepAliveRequest, ID=lease_id)
        self._stream: Stream[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse] | None = None

    def close(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.cancel()

    async def renew(self, timeout_s: float) -> pb.LeaseKeepAliveResponse:
        caller, clock = self._caller, asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        failures: dict[Endpoint, ClientError] = {}
        while True:
            waiting = caller.order()
            while waiting:
                if self._stream is None:
                    endpoint = await caller.take(waiting, deadline - clock())
                else:
                    endpoint = self._stream.endpoint
                    # If this member is silent, a second attempt at it would use up the lease's remaining time.
                    waiting.sort(key=endpoint.__eq__)
                left_s = deadline - clock()
                if left_s <= 0:
                    raise summary(failures) if failures else RequestTimeout("no time left")
                # Half of the remaining time is kept for other endpoints, unless this attempt would get less than 0.5 s.
                try:
                    response = await self._renew_at(endpoint, max(left_s / 2, min(left_s, 0.5)))
                except ClientError as error:
                    caller.note(endpoint, error)
                    if not repeatable(error, write=False):
                        raise
                    failures[endpoint] = error
                    continue
                caller.choice.answered(endpoint)
                if response.TTL <= 0:
                    raise LeaseNotFound("etcdserver: requested lease not found", code=Status.NOT_FOUND)
                return response
            if caller.given_up(failures):
                raise summary(failures)
            await asyncio.sleep(min(0.05, max(deadline - clock(), 0)))

    async def _renew_at(self, endpoint: Endpoint, timeout_s: float) -> pb.LeaseKeepAliveResponse:
        caller = self._caller
        if self._stream is None:
            await caller.connect(endpoint, timeout_s)
        token = caller.token
        try:
            return await self._exchange(endpoint, timeout_s)
        except ClientError as error:
            if not await caller.renewed(endpoint, error, token, timeout_s):
                raise
        return await self._exchange(endpoint, timeout_s)

    async def _exchange(self, endpoint: Endpoint, timeout_s: float) -> pb.LeaseKeepAliveResponse:
        if self._stream is None:
            self._stream = self._caller.open_stream(endpoint, LEASE_KEEP_ALIVE)
        stream, check = self._stream, None
        try:
            await stream.write(self._request)
            if not await stream.wait(timeout_s / 3):
                # A load balancer acknowledges the data of a dead member, so only a new connection reaches another one.
                check = asyncio.create_task(stream.replace_if_silent(timeout_s / 3))
                if not await stream.wait(timeout_s * 2 / 3):
                    text = f"no response from {endpoint.name} within {timeout_s:.3g} s"
                    raise stream.blame(RequestTimeout(text))
            return await stream.read(0)
        except BaseException:  # A late response must not be matched to the next request.
            self.close()
            raise
        finally:
            if check is not None:
                check.cancel()


class LeaseSession(Resource):
    """A lease for use in `async with client.lease(10) as lease`. It is granted on entry, renewed three times per TTL,
    and revoked on exit. If the lease is lost before then, `is_lost` becomes true, but no exception is raised in the
    block. Blocks that share this object share one lease.

    After an outage of `ttl_s`, a warning is logged, and the renewals continue until the store says that the lease has
    ended, which is also logged. The keys therefore survive a restart of the store. To have a key written again after
    its lease has ended, use `register()`."""

    def __init__(
        self, caller: Caller, ttl_s: float, lease_id: int = 0, *, outlives_loss: bool = False
    ) -> None:
        self._caller = caller
        self._outlives_loss = outlives_loss
        self._has_survived = False  # whether the last response showed that a lost lease still exists
        self._requested_ttl_s = ttl_s
        self._requested_id = lease_id  # 0 lets the server choose
        self._task: asyncio.Task[None] | None = None
        self.id: int = lease_id or UnopenedId()
        self.ttl_s = math.ceil(ttl_s)
        self.lost = asyncio.Event()
        """An event that is set when the lease is lost."""
        self._expires_at = math.inf

    def _is_process_bound(self) -> bool:
        return self._caller._loop is not None  # Unlike a client, a Caller is pickled with its connections.

    @property
    def is_lost(self) -> bool:
        """Whether the lease was revoked, or may have expired, before the block exited. It stays true even if the lease
        turns out to have survived an outage."""
        return self.lost.is_set() or _now() >= self._expires_at

    @property
    def _remaining_s(self) -> float:
        """The seconds for which the lease is certain to last without another renewal."""
        return 0.0 if self.lost.is_set() else max(self._expires_at - _now(), 0.0)

    async def _open(self) -> None:
        self._caller = self._caller.in_this_process()
        granted, sent_at = await self._grant_promptly()
        if self._task is not None:  # This object is being reused, so `lost` belongs to the previous lease.
            self.lost = asyncio.Event()
        self.id, self.ttl_s = granted.id, granted.ttl_s
        self._expires_at, self._has_survived = sent_at + self.ttl_s, False
        self._task = spawn(self._keep_alive(sent_at), f"lease {self.id:x}")

    async def _grant_promptly(self) -> tuple[results.Lease, float]:
        """Returns a lease that has at least half of its TTL left, and the time of its request. A store that always
        responds more slowly could not keep the lease alive either, so this method then raises RequestTimeout."""
        for _ in range(ATTEMPTS_MAX):
            sent_at = _now()
            granted = await take(self._grant(), functools.partial(_revoke, self._caller))
            if (elapsed_s := _now() - sent_at) < granted.ttl_s / 2:
                return granted, sent_at
            await _revoke(self._caller, granted)
        raise RequestTimeout(
            f"the store took {elapsed_s:.1f} s to grant a lease, which is too slow for a TTL of {granted.ttl_s} s"
        )

    async def _grant(self) -> results.Lease:
        if self._requested_id:
            return await grant(self._caller, self._requested_ttl_s, self._requested_id)
        # Retrying is safe: a duplicate lease has no keys and expires.
        return await until_known(lambda: grant(self._caller, self._requested_ttl_s, self._requested_id))

    async def _wait_until_renewed(self) -> None:
        """Returns when at least half of the TTL is left, which is immediately unless a renewal is overdue. Raises
        LeaseLost."""
        while self._remaining_s < self.ttl_s / 2:
            if self.is_lost:
                raise LeaseLost("the lease ended while waiting")
            await asyncio.sleep(RENEWAL_POLL_S)

    async def _close(self) -> None:
        assert self._task is not None, "the lease was granted"
        await stop(self._task)
        self._stop_renewing()
        await self._revoke_with(self._caller)

    async def _shut_down(self, closer: object) -> None:
        await super()._shut_down(closer)
        if not self._is_part:
            # A block that is still open, in a daemon thread, has lost the lease.
            self._expires_at = -math.inf

    def _stop_renewing(self) -> None:
        """Stops the renewals, after which `is_lost` keeps its value. Any thread may call this method."""
        if self._task is not None:
            cancel_from_any_thread(self._task)
        if self.is_lost:
            self.lost.set()
        else:
            self._expires_at = math.inf  # A deliberate revocation is not a loss.

    async def _revoke_with(self, caller: Caller) -> None:
        """Revokes the lease through the Caller of the running event loop, unless it was never granted or is lost."""
        if self._task is not None and (self._has_survived or not self.is_lost):
            await _revoke(caller, results.Lease(self.id, self.ttl_s))

    async def _keep_alive(self, sent_at: float) -> None:
        interval_s = self.ttl_s / 3
        next_at, is_in_doubt = sent_at + interval_s, True
        with contextlib.closing(Renewals(self._caller, self.id)) as renewals:
            while not self.is_lost:
                await asyncio.sleep(max(next_at - _now(), 0))
                sent_at = _now()
                try:
                    await renewals.renew(max(self._expires_at - sent_at, 0))
                except LeaseNotFound, ClientClosed:
                    is_in_doubt = False
                    break
                except Exception as error:
                    if not isinstance(error, ClientError):
                        log.exception("renewing the lease %x failed; trying again", self.id)
                    # The renewal was rejected or no member was reachable. Retry soon, before the lease expires.
                    next_at = _now() + min(interval_s, RETRY_S)
                else:
                    if not self.is_lost:  # a late renewal must not revive a lease that was reported lost
                        self._expires_at = sent_at + self.ttl_s
                    next_at = sent_at + interval_s
            self.lost.set()
            if self._outlives_loss:
                await self._renew_until_ended(renewals, is_in_doubt)

    async def _renew_until_ended(self, renewals: Renewals, is_in_doubt: bool) -> None:
        # A block that waits for the loss exits now, and reports the loss itself.
        await asyncio.sleep(RETRY_S)
        if is_in_doubt:
            log.warning("the lease %x was not renewed in time, so its keys may be deleted; retrying", self.id)
        while is_in_doubt and not self._caller.closed:
            try:
                await renewals.renew(self.ttl_s)
            except LeaseNotFound:
                is_in_doubt = self._has_survived = False
            except ClientError:
                await asyncio.sleep(RETRY_S)
            else:
                self._has_survived = True
                await asyncio.sleep(self.ttl_s / 3)
        if not self._caller.closed:
            log.warning(
                "the lease %x has ended, and its keys are deleted; register() restores a key", self.id
            )
