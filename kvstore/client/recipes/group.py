"""Group membership: each member publishes a value, and leaves the group when its lease expires."""

from __future__ import annotations

import asyncio
import functools
import logging

from kvstore.client.arguments import to_bytes, to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import ClientClosed, ClientError
from kvstore.client.recipes.view import View
from kvstore.client.results import KeyValue
from kvstore.client.rpc._hints import WarnsIfUnused, takes_seconds
from kvstore.client.rpc.repeat import until_known
from kvstore.client.threads.cancellation import finish, spawn, stop
from kvstore.client.threads.resource import Resource
from kvstore.client.values import ValueClient

RETRY_S = 0.5
log = logging.getLogger(__name__)


class Group:
    """A group whose members are stored as keys `name/member`, each with a lease. Keys without a lease are ignored."""

    def __init__(self, client: ValueClient, name: str | bytes) -> None:
        self._client = client
        self._prefix = to_bytes(name) + b"/"

    @takes_seconds
    def join(self, member: str, value: str | bytes = b"", *, ttl_s: float = 10) -> GroupMember:
        """Returns a `GroupMember`. This process is a member for the duration of its `async with` block."""
        return GroupMember(self._client, self._prefix + to_bytes(member), to_bytes(value), ttl_s)

    async def members(self) -> dict[str, bytes]:
        """Returns a dict that maps each current member to its value."""
        result, start = await self._client.get(self._prefix, prefix=True), len(self._prefix)
        return {to_text(kv.key[start:]): kv.value for kv in result.kvs if kv.lease}

    def view(self) -> View:
        """Returns a `View` of the members' keys, which is kept up to date in memory."""
        return View(self._client, self._prefix, _has_lease)


def _has_lease(kv: KeyValue) -> bool:
    return kv.lease != 0


class GroupMember(Resource, WarnsIfUnused):
    """This process's membership in a group. If the store is unreachable for longer than the lease's TTL, the process
    drops out of the group. It rejoins automatically when the store is reachable again. Closing the client or
    exiting the process leaves the group immediately."""

    def __init__(self, client: ValueClient, key: bytes, value: bytes, ttl_s: float) -> None:
        self._client = client
        self._key = key
        self._value = value
        self._ttl_s = ttl_s
        self._joined = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._unused_warning = (
            f"{to_text(key)!r} never joined its group: use `with group.join(name):` (or `async with`)"
        )

    async def _open(self) -> None:
        self._unused_warning = ""
        joined = self._joined = asyncio.Event()
        self._task = spawn(self._stay_joined(), f"member {self._key!r}")
        self._task.add_done_callback(lambda _: joined.set())
        try:
            await self._joined.wait()
        except BaseException:
            await finish(self._close())
            raise
        if self._task.done():
            self._task.result()

    async def _close(self) -> None:
        if self._task is not None:
            await stop(self._task)

    def _closed_with(self) -> object:
        return self._client

    async def show(self, value: str | bytes) -> None:
        """Publishes a new value for this member, which the other members see."""
        new = self._value = to_bytes(value)
        await until_known(lambda: self._client.update(self._key, lambda old: None if old is None else new))

    async def _stay_joined(self) -> None:
        """Keeps the member's key in the store. Writes it again with a new lease if the lease is lost."""
        while True:
            try:
                async with self._client.lease(self._ttl_s) as session:
                    is_unrelated_key = [Compare.version(self._key) > 0, Compare.lease(self._key) == 0]
                    is_new = Compare.lease(self._key) != session.id
                    put = Op.put(self._key, self._value, lease=session.id)
                    join = functools.partial(
                        self._client.txn, is_unrelated_key, [], [Op.txn([is_new], [put])]
                    )
                    if (await until_known(join)).succeeded:
                        raise ClientError(
                            f"{to_text(self._key)!r} exists but is not a member: it has no lease"
                        )
                    self._joined.set()
                    await session.lost.wait()
            except ClientClosed:
                return
            except Exception as error:
                if not self._joined.is_set():
                    raise
                if not isinstance(error, ClientError):
                    log.exception("failed to rejoin as %r; retrying", to_text(self._key))
                await asyncio.sleep(RETRY_S)
