"""Carries a container's drain over to the instance ID that the container gets from `docker rename`."""

import contextlib
from collections.abc import Collection

from kvstore.catalog.instance import Instance, drain_key
from kvstore.client import Client, ClientError, Compare, Op
from kvstore.client.errors import LeaseNotFound, PermissionDenied
from kvstore.services.retry_backoff import RetryBackoff


class Rename:
    """The drain that an instance inherits from its container's former name."""

    def __init__(self, former_key: bytes, instance: Instance) -> None:
        self.former_key = former_key  # equals the instance's key once nothing is left to copy
        self.instance = instance

    async def copy_drain(self, client: Client) -> None:
        """Retries until the instance has the drain, if there is one. The former name keeps its drain too, because a
        drain also applies to the next container of a name."""
        backoff = RetryBackoff("announcing the renamed container later")
        while self.former_key != self.instance.key:
            try:
                with contextlib.suppress(LeaseNotFound, PermissionDenied):
                    key = drain_key(self.instance.key)
                    for drain in (await client.get(drain_key(self.former_key))).kvs:
                        await client.txn(
                            [Compare.version(key) == 0], [Op.put(key, drain.value, lease=drain.lease)]
                        )
                self.former_key = self.instance.key
            except ClientError as error:
                await backoff.failed(error)


class Renames:
    """Remembers under which name each service of a container was last announced."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str], Rename] = {}  # by container ID and label prefix

    def pending(self, container_id: str, prefix: str, instance: Instance) -> Rename | None:
        """Records the instance that is to be announced, and returns its rename unless that is complete."""
        rename = self._latest.get((container_id, prefix))
        if rename is None or rename.instance.key != instance.key:
            is_renamed = rename is not None and rename.instance.name != instance.name
            former_key = rename.former_key if rename is not None and is_renamed else instance.key
            rename = self._latest[container_id, prefix] = Rename(former_key, instance)
        return rename if rename.former_key != instance.key else None

    def keep(self, container_ids: Collection[str]) -> None:
        """Forgets all other containers."""
        self._latest = {key: rename for key, rename in self._latest.items() if key[0] in container_ids}
