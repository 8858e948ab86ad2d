"""Makes the writes of a switch, and remembers them in order to undo them."""

import contextlib
import time
from collections.abc import Collection, Iterable, Mapping, Sequence

from kvstore.catalog.instance import Instance, drain_key, drain_value, prefix, service_from_key
from kvstore.catalog.shares import encode_share, share_key
from kvstore.client import Client, Compare, KeyValue, LeaseNotFound, Op
from kvstore.services.deployment.confirmations import RECONNECT_S
from kvstore.services.deployment.decision import Swap
from kvstore.services.deployment.names import aliases_of
from kvstore.services.deployment.observation import HELD_BACK

GROUP_SIZE = 60
"""The operations in one nested transaction. By default, the store allows 128 along each path through the nesting, so
one transaction can have about 3,600 in groups of this size."""

Stored = Mapping[bytes, KeyValue]


class Writes:
    """The writes of one run. Each is conditional on `stored`, the keys on which its decision was based."""

    def __init__(self) -> None:
        self.lease_id = 0  # of the drains that end with this run
        self._written: dict[bytes, bytes] = {}  # the values that this run may have written, by key
        self._former_splits: dict[bytes, bytes] = {}

    def __bool__(self) -> bool:
        return bool(self._written or self.lease_id)

    async def claim(self, client: Client, services: Iterable[str]) -> None:
        """Rewrites the splits with their own values, which ends any earlier switch by tag that still waits. Such a
        switch may belong to a script that was killed, and would otherwise make this one fail."""
        for key in map(share_key, services):
            await client.txn([Compare.version(key) > 0], [Op.put(key, ignore_value=True)])

    async def swap(self, client: Client, swap: Swap, stored: Stored) -> bool:
        """Returns whether the transaction has succeeded."""
        now_ms, request = time.time_ns() // 1_000_000, swap.then.request
        split_keys = [share_key(service) for service in request.services]
        operations = _admissions(swap.new, stored)
        if swap.split is not None:
            self._former_splits = {key: stored[key].value for key in split_keys if key in stored}
            self._written |= dict.fromkeys(split_keys, encode_share(swap.split, now_ms))
            operations += [Op.put(key, self._written[key]) for key in split_keys]
        for one in swap.old:
            # A drain must not meet a later instance with the same ID, so it is bound to the container, or else to the
            # lease. With a tag, the split outlasts a restart, and leaves OLD as a standby.
            container_id = "" if request.tag else one.container_id
            # The address of an absent instance is a guess.
            aliases = aliases_of(one)[: 2 if one.key in stored else 1]
            value = self._written[drain_key(one.key)] = drain_value(now_ms, aliases, switched=container_id)
            put = Op.put(drain_key(one.key), value, lease=0 if container_id else stored[one.key].lease)
            operations.append(Op.txn(_unchanged(_with_drains([one.key]), stored), [put]))
        # Of a large NEW, a part is enough to guarantee that something serves. The next observation covers the rest.
        guarded = [*split_keys, *_with_drains(one.key for one in swap.new)][:GROUP_SIZE]
        return (await client.txn(_unchanged(guarded, stored), _grouped(operations))).succeeded

    async def hold_back(self, client: Client, keys: Collection[bytes], stored: Stored) -> None:
        if keys or self.lease_id:
            try:
                await client.lease_keep_alive_once(self.lease_id)
            except LeaseNotFound:
                self.lease_id = (await client.lease_grant(RECONNECT_S)).id
        operations = [
            Op.txn(
                _unchanged(_with_drains([key]), stored),
                [Op.put(drain_key(key), HELD_BACK, lease=self.lease_id)],
            )
            for key in keys
            if drain_key(key) not in stored
        ]
        if operations:
            await client.txn([], _grouped(operations))

    async def admit(self, client: Client, instances: Sequence[Instance], stored: Stored) -> None:
        if operations := _admissions(instances, stored):
            await client.txn([], _grouped(operations))

    async def release(self, client: Client) -> None:
        """Ends the drains under the run's lease."""
        if lease_id := self.lease_id:
            self.lease_id = 0
            with contextlib.suppress(LeaseNotFound):
                await client.lease_revoke(lease_id)

    async def undo(self, client: Client) -> bool:
        """Reverts in one transaction the writes that no later command has replaced. Returns whether there were any."""
        operations = []
        for service in {service_from_key(key) for key in self._written}:
            for kv in (await client.get(prefix(service), prefix=True)).kvs:
                if kv.value == self._written.get(kv.key):
                    former = self._former_splits.get(kv.key)
                    revert = Op.delete(kv.key) if former is None else Op.put(kv.key, former)
                    operations.append(Op.txn([Compare.value(kv.key) == kv.value], [revert]))
        if operations:
            await client.txn([], _grouped(operations))
        await self.release(client)
        return bool(operations)


def _admissions(instances: Sequence[Instance], stored: Stored) -> list[Op]:
    keys = [drain_key(one.key) for one in instances]
    return [Op.txn(_unchanged([key], stored), [Op.delete(key)]) for key in keys if key in stored]


def _grouped(operations: Sequence[Op]) -> list[Op]:
    return [Op.txn([], operations[at : at + GROUP_SIZE]) for at in range(0, len(operations), GROUP_SIZE)]


def _with_drains(instance_keys: Iterable[bytes]) -> list[bytes]:
    return [each for key in instance_keys for each in (key, drain_key(key))]


def _unchanged(keys: Iterable[bytes], stored: Stored) -> list[Compare]:
    return [Compare.mod_revision(key) == (stored[key].mod_revision if key in stored else 0) for key in keys]
