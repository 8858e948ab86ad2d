"""Ends the drains that `kvctl services switch` has bound to containers.

Such a drain has no lease, so that it outlasts restarts of the container and of the announcer.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable

from kvstore.catalog.instance import Instance, drain_key, switched_container
from kvstore.client import Client, ClientError, Compare, Op
from kvstore.client.errors import PermissionDenied
from kvstore.services.retry_backoff import RetryBackoff


class SwitchDrains:
    """Deletes a drain when its container is removed, or when another container is announced under its key."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._announced: set[tuple[bytes, str]] = set()  # each key of each existing container, with the ID
        self._changes: asyncio.Queue[tuple[bytes, str, bool]] = asyncio.Queue()  # also whether it was removed

    def update(self, instances: Iterable[Instance], existing_ids: Collection[str]) -> None:
        """Takes the instances to announce, and the IDs of all containers that can still run."""
        known = self._announced | {(one.key, one.container_id) for one in instances if one.container_id}
        for key, container_id in known:
            is_removed = container_id not in existing_ids
            if is_removed or (key, container_id) not in self._announced:
                self._changes.put_nowait((key, container_id, is_removed))
        self._announced = {pair for pair in known if pair[1] in existing_ids}

    async def run(self) -> None:
        backoff = RetryBackoff("checking the container's drain later")
        while True:
            change = await self._changes.get()
            while True:
                try:
                    with contextlib.suppress(PermissionDenied):  # The role may be limited to other services.
                        await self._apply(*change)
                    break
                except ClientError as error:
                    await backoff.failed(error)
            backoff.succeeded()

    async def _apply(self, key: bytes, container_id: str, is_removed: bool) -> None:
        for drain in (await self._client.get(drain_key(key))).kvs:
            bound_id = switched_container(drain.value)
            if bound_id and (bound_id == container_id if is_removed else bound_id != container_id):
                unchanged = Compare.mod_revision(drain.key) == drain.mod_revision
                await self._client.txn([unchanged], [Op.delete(drain.key)])
