"""Registers an instance in etcd: puts its key under a lease, and renews the lease every third of its TTL.

The lease is granted while the instance is still starting, so that an announcement takes one round trip: a transaction
that puts the key if it does not exist. Another announcer's key is replaced only if `take_over` is set, or if the key
comes from an earlier run of the same instance (same host and address). etcd cannot notify the other announcer of the
replacement. A withdrawal takes one round trip as well: it revokes the lease. If another announcer has replaced the key
in the meantime, the key is attached to another lease and is therefore not deleted.

Failed requests are retried for as long as the instance should be registered. That is safe even if a put may have
succeeded, because the retry writes the same value under the same lease. If the lease is lost, because the store was
unavailable for longer than the TTL or lost its data, the instance is announced again under a new lease.
"""

import asyncio
import contextlib
import logging
from dataclasses import replace

from kvstore.catalog.instance import Instance, encode
from kvstore.client import Client, ClientError, Compare, LeaseSession, Op, RangeResult
from kvstore.client.errors import InstanceTaken, LeaseNotFound, PermissionDenied
from kvstore.services.readiness.taken_names import FreeName, SharedName, holder, name_taken_error, until_free
from kvstore.services.readiness.terms import LINGERING, WITHDRAW_TIMEOUT_S, Terms, log_announced
from kvstore.services.retry_backoff import RetryBackoff

RECONNECT_CHECK_S = 10.0
"""Seconds between calls of `on_connected`, because the client does not report when it reconnects."""

log = logging.getLogger(__name__)


class LeaseRegistration:
    """Keeps the instance registered under a lease. `terms.on_connected` is awaited after each new lease is granted, and
    every RECONNECT_CHECK_S."""

    def __init__(self, client: Client, terms: Terms) -> None:
        self._client = client
        self._caller = client.caller
        self._terms = terms
        self._wanted_instance: Instance | None = None
        self.announced: Instance | None = None  # the stored instance, or None if it is not announced
        self._may_be_stored = False  # whether a key may exist under the current lease
        self._stored_key = b""
        self._changed = asyncio.Event()
        self._deletion_watch: asyncio.Task[None] | None = None
        self._take_over = terms.take_over
        self.linger_ms = 0  # how long the instance stays in the store after run() is cancelled
        # False once the store has denied reading the key: a user may only have write permission.
        self._may_read = True
        self._backoff = RetryBackoff("retrying")

    @property
    def error(self) -> Exception | None:
        """The error that currently keeps the instance from being stored, if any."""
        return self._backoff.error

    def want(self, instance: Instance | None) -> None:
        """Sets the instance to register, or None to withdraw it."""
        self._wanted_instance = instance
        self._changed.set()

    async def run(self) -> None:
        """Runs until canceled, and then withdraws the instance."""
        while True:
            try:
                async with self._client.lease(_seconds_rounded_up(self._terms.ttl_ms)) as lease:
                    self._backoff.reached()
                    try:
                        await self._terms.on_connected(self._client.caller.choice.pinned)
                        await self._keep(lease)
                    finally:
                        if self.linger_ms and self.announced is not None:
                            await self._linger(self.announced, lease)
                        await self._revoke(lease)
            except ClientError as error:
                await self._backoff.failed(error)

    async def _keep(self, lease: LeaseSession) -> None:
        """Keeps the key up to date under this lease. Returns when the lease is lost or the instance is to be
        withdrawn."""
        while not lease.lost.is_set():
            self._changed.clear()
            wanted = self._wanted_instance
            if self._may_be_stored and (wanted is None or wanted.key != self._stored_key):
                return
            if wanted is not None and wanted != self.announced:
                try:
                    await self._put(wanted, lease)
                except LeaseNotFound:
                    break
                except ClientError as error:
                    if isinstance(error, InstanceTaken) and not wanted.is_serving:
                        await self._wait(lease)
                    else:
                        await self._backoff.failed(error)
                continue
            if not await self._wait(lease):
                with contextlib.suppress(ClientError):
                    await self._terms.on_connected(self._client.caller.choice.pinned)
        lease.lost.set()
        if self._may_be_stored:
            log.warning("the lease is lost; announcing again under a new one")

    async def _put(self, instance: Instance, lease: LeaseSession) -> None:
        self._may_be_stored, self._stored_key = True, instance.key
        self._stop_watching()
        try:
            revision = await self._put_if_free(instance, lease)
        except InstanceTaken:
            self._may_be_stored = False
            raise
        self.announced, self._take_over = instance, False
        self._deletion_watch = asyncio.create_task(self._watch_deletion(instance), name="deletion")
        self._backoff.succeeded()
        log_announced(instance, revision)
        self._terms.on_lease(lease.id, instance)

    async def _watch_deletion(self, instance: Instance) -> None:
        """Triggers a new announcement when the key is deleted. That happens if another process on this host announced
        the same address, replaced the key and then exited."""
        with contextlib.suppress(ClientError):
            await until_free(self._client, instance)
            self.announced = None
            self._changed.set()

    def _stop_watching(self) -> None:
        if self._deletion_watch is not None:
            self._deletion_watch.cancel()

    async def _put_if_free(self, instance: Instance, lease: LeaseSession) -> int:
        """Returns the revision of the put. Raises InstanceTaken."""
        key, value = instance.key, encode(instance)
        put = Op.put(key, value, lease=lease.id)
        # After the first announcement, the condition expects the key to exist under this lease. A change of state then
        # takes one transaction instead of two.
        condition = Compare.version(key) == 0 if self.announced is None else Compare.lease(key) == lease.id
        while self._may_read:
            try:
                result = await self._client.txn([condition], [put], [Op.get(key)])
            except PermissionDenied:
                self._may_read = False
                break
            if result.succeeded:
                return result.revision
            (get_result,) = result.responses
            assert isinstance(get_result, RangeResult), "the operation was a get"
            if not get_result.kvs:
                condition = Compare.version(key) == 0
                continue
            existing = get_result.kvs[0]
            if existing.lease != lease.id and not self._take_over:
                _raise_if_taken(instance, existing.value)
            condition = Compare.mod_revision(key) == existing.mod_revision
        return (await self._client.put(key, value, lease=lease.id)).revision

    async def _wait(self, lease: LeaseSession) -> bool:
        """Waits for a change or the loss of the lease. Returns False after RECONNECT_CHECK_S without either, because
        the client may have reconnected in that time."""
        waits = [asyncio.ensure_future(self._changed.wait()), asyncio.ensure_future(lease.lost.wait())]
        try:
            done, _ = await asyncio.wait(
                waits, timeout=RECONNECT_CHECK_S, return_when=asyncio.FIRST_COMPLETED
            )
            return bool(done)
        finally:
            for wait in waits:
                wait.cancel()

    async def _linger(self, instance: Instance, lease: LeaseSession) -> None:
        """Moves the key to a new lease, which lasts `linger_ms` and is not renewed. Does not move a key that a
        successor has replaced."""

        async def move() -> None:
            linger_lease = await self._client.lease_grant(_seconds_rounded_up(self.linger_ms))
            put = Op.put(instance.key, encode(replace(instance, answer=LINGERING)), lease=linger_lease.id)
            await self._client.txn([Compare.lease(instance.key) == lease.id] if self._may_read else [], [put])

        try:
            await asyncio.wait_for(move(), WITHDRAW_TIMEOUT_S)
        except (ClientError, TimeoutError) as error:
            log.warning("the store has not confirmed that the instance stays registered: %r", error)

    async def _revoke(self, lease: LeaseSession) -> None:
        """Revokes the lease if the key may exist under it. Sets `lease.lost`, so that the session does not revoke the
        lease again."""
        may_be_stored, self._may_be_stored, self.announced = self._may_be_stored, False, None
        self._stop_watching()
        self._terms.on_lease(0, None)
        if not may_be_stored or lease.lost.is_set() or self._caller.closed:  # closed in a forked process
            return
        try:
            await asyncio.wait_for(self._client.lease_revoke(lease.id), WITHDRAW_TIMEOUT_S)
        except LeaseNotFound:
            pass
        except (ClientError, TimeoutError) as error:
            reason = str(error) or "the request timed out"
            log.warning("could not withdraw (%s); the store deletes it within %d s", reason, lease.ttl_s)
            lease.lost.set()
            return
        lease.lost.set()
        log.info("withdrawn")


def _seconds_rounded_up(milliseconds: int) -> int:
    return -(-milliseconds // 1000)


def _raise_if_taken(instance: Instance, value: bytes) -> None:
    """Raises InstanceTaken unless the existing key may be replaced.

    An earlier run of the same instance is indistinguishable from another process on this host. A key from either is
    replaced, unless the stored instance is serving and `instance` is not.
    """
    error, existing = name_taken_error(instance, value), holder(instance, value)
    if isinstance(error, FreeName):
        return
    if isinstance(error, SharedName) and (instance.is_serving or not (existing and existing.is_serving)):
        return
    raise error
