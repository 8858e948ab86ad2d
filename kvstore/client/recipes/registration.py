"""A key that exists for as long as its process runs and can reach the store.

Invariant: a registration overwrites the key of another process only with its first write, and never overwrites a key
without a lease. Every write requires the revision that was read, so a request that arrives late changes nothing.
"""

import asyncio
import contextlib
import logging
import os

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientClosed, ClientError, Compacted, LeaseLost, LeaseNotFound
from kvstore.client.lease import LeaseSession
from kvstore.client.recipes._life_cycle import LifeStatus
from kvstore.client.recipes._startable import Startable, on_loop_of
from kvstore.client.results import KeyValue, TxnResult
from kvstore.client.rpc._hints import WarnsIfUnused
from kvstore.client.rpc.repeat import until_known
from kvstore.client.threads.cancellation import finish, race, spawn, stop
from kvstore.client.values import ValueClient
from kvstore.client.watch import Resumed, after_read

RETRY_S = 0.5
log = logging.getLogger(__name__)


class Registration(Startable, WarnsIfUnused):
    """A key that stays in the store during an `async with` block, or from `start()` on. It expires if the process dies
    or cannot reach the store for `ttl_s`, and is written again whenever it is missing. Closing the client or exiting
    the process deletes the key.

    A second process that registers the same key takes it over, and the first gets it back when the second ends. A key
    without a lease is never overwritten: entering the block raises `ClientError`, and `start()` waits."""

    _without_lease = "exists without a lease, so it is not a registration: delete it, or choose another key"
    _unused = "was never registered: use `with client.register(key):` (or `async with`), or start()"

    def __init__(self, client: ValueClient, key: bytes, value: bytes, ttl_s: float) -> None:
        self._client = client
        self._key = key
        self._value = self._sent_value = value
        self._ttl_s = ttl_s
        self._own_leases: set[int] = set()  # the leases under which this object may have written the key
        self._written = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._error: Exception | None = None
        self._unused_warning = f"{to_text(key)!r} {self._unused}"

    @property
    def status(self) -> LifeStatus:
        """The present state, with the error that keeps this process from having the key."""
        if self._task is None or self._task.done():
            return LifeStatus("stopped")
        if self._error is not None:
            return LifeStatus("retrying", self._error)
        return LifeStatus("running" if self._written.is_set() else "starting")

    async def stop(self) -> None:
        """Deletes the key that `start()` has registered."""
        await self._let_close()

    async def show(self, value: str | bytes) -> None:
        """Publishes a new value. While this process does not have the key, the value is kept until it does."""
        self._value = to_bytes(value)
        await self._publish()

    async def _publish(self) -> None:
        is_inherited = self._pid not in (0, os.getpid())  # Only the parent process knows its current lease.
        while (stored := (await self._read())[0]) and (
            stored.lease in self._own_leases or (is_inherited and stored.lease)
        ):
            value = self._value
            if (await self._write(stored, value, stored.lease)).succeeded and value is self._value:
                return

    async def _open(self) -> None:
        self._unused_warning, self._error, self._own_leases = "", None, set()
        written = self._written = asyncio.Event()
        self._task = spawn(self._stay(), f"registration of {self._key!r}")
        self._task.add_done_callback(lambda _: written.set())
        if self._is_started:
            return
        try:
            await written.wait()
        except BaseException:
            await finish(self._close())
            raise
        if self._task.done():
            self._task.result()

    async def _close(self) -> None:
        self._is_started = False  # After the client was closed, start() must begin anew.
        if self._task is not None:
            await on_loop_of(self._task, stop(self._task))

    def _closed_with(self) -> object:
        return self._client

    async def _stay(self) -> None:
        """Keeps the key under a lease. A lost lease is not revoked, so a key that has survived an outage moves to the
        next lease without a deletion."""
        while True:
            try:
                async with LeaseSession(self._client.caller, self._ttl_s) as session:
                    await race(self._keep_key(session.id), session.lost.wait())
                if self._written.is_set() and not self._client.caller.closed:
                    self._report(LeaseLost("its lease was lost"))
            except Exception as error:
                if isinstance(error, ClientClosed) and (self._written.is_set() or self._is_started):
                    return
                self._report(error)
                await asyncio.sleep(RETRY_S)

    async def _keep_key(self, lease_id: int) -> None:
        """Returns when the lease has ended. Errors are retried under the same lease, whose end would delete the key."""
        while True:
            try:
                owner, revision = await self._write_if_due(lease_id)
                if owner == lease_id:
                    self._own_leases, self._error = {lease_id}, None
                    self._written.set()
                elif owner:
                    self._report(ClientError(f"another process has registered {to_text(self._key)!r}"))
                else:
                    self._report(ClientError(f"{to_text(self._key)!r} {self._without_lease}"))
                await self._wait_for_other_owner(owner, revision)
            except LeaseNotFound:
                return
            except ClientClosed:
                raise
            except ClientError as error:
                self._report(error)
                await asyncio.sleep(RETRY_S)

    async def _write_if_due(self, lease_id: int) -> tuple[int, int]:
        """Returns the lease of the key, which then exists, and a revision at which the key had that lease."""
        while True:
            stored, revision = await self._read()
            if stored is not None:
                if stored.lease == lease_id and stored.value == self._sent_value != self._value:
                    await self._publish()  # show() was called during the write, and found no key to update.
                may_take_over = stored.lease in self._own_leases or not self._written.is_set()
                if stored.lease in (0, lease_id) or not may_take_over:
                    return stored.lease, revision
            self._own_leases.add(lease_id)
            self._sent_value = self._value
            await self._write(stored, self._value, lease_id)

    async def _wait_for_other_owner(self, lease_id: int, revision: int) -> None:
        """Waits until the key is deleted or has another lease. Returns early if changes may have been missed."""
        async with after_read(self._client.watch(self._key, start_revision=revision + 1)) as watch:
            with contextlib.suppress(Compacted, Resumed):
                async for batch in watch:
                    if any(event.type == "DELETE" or event.kv.lease != lease_id for event in batch.events):
                        return

    async def _read(self) -> tuple[KeyValue | None, int]:
        result = await self._client.get(self._key)
        return next(iter(result.kvs), None), result.revision

    async def _write(self, stored: KeyValue | None, value: bytes, lease_id: int) -> TxnResult:
        is_same = Compare.mod_revision(self._key) == (stored.mod_revision if stored else 0)
        return await until_known(
            lambda: self._client.txn([is_same], [Op.put(self._key, value, lease=lease_id)])
        )

    def _report(self, error: Exception) -> None:
        """Raises the error while a block waits to be entered. Otherwise logs it, once for each kind of error."""
        if not (self._written.is_set() or self._is_started):
            raise error
        if type(error) is not type(self._error):
            log.warning("%r may not be registered: %s; retrying", to_text(self._key), error)
        self._error = error
