"""Barriers: processes wait until one opens it, or until all have arrived."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Self

from kvstore.client.arguments import to_bytes
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientError, LeaseLost
from kvstore.client.lease import LeaseSession
from kvstore.client.recipes.own_keys import wait_event, write_own
from kvstore.client.results import KeyValue
from kvstore.client.rpc.repeat import until_known
from kvstore.client.values import ValueClient
from kvstore.shared.lock_keys import is_holder, key_of


class Barrier:
    """A barrier that is closed while its key exists. The key has no lease, so the barrier stays closed if the process
    that closed it ends. It is compatible with Go's recipe.Barrier of the same name."""

    def __init__(self, client: ValueClient, name: str | bytes) -> None:
        self._client = client
        self._key = to_bytes(name)

    async def close(self) -> None:
        """Closes the barrier: later calls of wait() wait. May be called more than once."""
        await self._client.txn([Compare.version(self._key) == 0], [Op.put(self._key)])

    async def open(self) -> None:
        """Opens the barrier, which ends all calls of wait()."""
        await self._client.delete(self._key)

    async def wait(self) -> None:
        """Waits until the barrier is open."""
        while True:
            found = await self._client.get(self._key)
            if not found.kvs:
                return
            await wait_event(self._client, "DELETE", self._key, found.revision + 1)


class DoubleBarrier:
    """`async with` begins when `count` processes have come, and ends when all have left. A process that dies leaves
    when its lease ends. Go's recipe.DoubleBarrier of the same name takes part."""

    def __init__(self, client: ValueClient, name: str | bytes, count: int, *, ttl_s: int = 10) -> None:
        self._client = client
        self._prefix = to_bytes(name) + b"/waiters/"
        self._ready = to_bytes(name) + b"/ready"
        self._count = count
        self._session: LeaseSession = client.lease(ttl_s)
        self._key = b""

    async def __aenter__(self) -> Self:
        await self._session.__aenter__()
        try:
            await self._enter()
        except BaseException:
            await self._session.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            if error is None:
                await self._leave()
        finally:
            await self._session.__aexit__(None, None, None)

    async def _enter(self) -> None:
        self._key = key_of(self._prefix, self._session.id)
        everybody = Op.get(self._prefix, prefix=True, keys_only=True)
        entered, found = await write_own(self._client, self._key, b"", self._session.id, everybody)
        here = len(self._waiters(found.kvs))
        if here > self._count:
            raise ClientError(f"{here} came to a barrier for {self._count}")
        if here == self._count:
            is_here = Compare.version(self._key) > 0
            await until_known(lambda: self._client.txn([is_here], [Op.put(self._ready)]))
            return
        async with self._client.watch(self._ready, start_revision=entered + 1, no_delete=True) as watch:
            async for batch in watch:
                if batch.events:
                    return

    async def _leave(self) -> None:
        """The one that came first leaves last and takes the sign away; it waits for the youngest, the others for it."""
        while True:
            if self._session.is_lost:
                raise LeaseLost("the lease ended inside the barrier: the others did not wait for this one")
            found = await self._client.get(
                self._prefix, prefix=True, sort_target="create", sort_order="ascend", keys_only=True
            )
            keys = self._waiters(found.kvs)
            if not keys:
                return
            if keys == [self._key]:
                # The condition keeps a repetition from taking away the sign of the next round.
                is_here, last = Compare.version(self._key) > 0, [Op.delete(self._ready), Op.delete(self._key)]
                await until_known(functools.partial(self._client.txn, [is_here], last))
                return
            if keys[0] == self._key:
                awaited = keys[-1]
            else:
                awaited = keys[0]
                if self._key in keys:
                    await until_known(lambda: self._client.delete(self._key))
            await wait_event(self._client, "DELETE", awaited, found.revision + 1)

    def _waiters(self, kvs: Sequence[KeyValue]) -> list[bytes]:
        return [kv.key for kv in kvs if is_holder(self._prefix, kv.key, kv.lease)]
