"""Predicts whether a cluster will reject an import because of a quota or the size of a request."""

from collections.abc import Sequence
from functools import partial

from kvstore import client as aio
from kvstore.backup.guarded_writes import Change, throttled
from kvstore.cli.failures import CommandFailed
from kvstore.cli.text import shown


async def check_quotas(client: aio.Client, changes: Sequence[Change]) -> None:
    """Raises CommandFailed if the changes exceed a quota on a prefix that the user may read."""
    try:
        quotas = await client.quotas() if changes else []
    except aio.Unimplemented, aio.PermissionDenied:  # etcd has no quotas on prefixes.
        return
    for quota in quotas:
        changes_in_prefix = [change for change in changes if change.key.startswith(quota.prefix)]
        added_keys = sum(change.before is None for change in changes_in_prefix)
        added_bytes = sum(_size(change.after) - _size(change.before) for change in changes_in_prefix)
        for unit, limit, used, increase in (
            ("keys", quota.keys_max, quota.used_keys, added_keys),
            ("bytes", quota.bytes_max, quota.used_bytes, added_bytes),
        ):
            if limit and increase > 0 and used + increase > limit:
                raise CommandFailed(
                    f"the import exceeds the quota on {shown(quota.prefix)}: {limit} {unit} allowed, {used} in use, "
                    f"{increase} more needed; nothing was imported"
                )


async def oversized_keys(client: aio.Client, changes: Sequence[Change]) -> list[bytes]:
    """Returns the keys whose write exceeds the cluster's --max-request-bytes. Writes nothing.

    No RPC reports that limit, so this function bisects the changes by size, beginning with the largest.
    """
    by_size = sorted(changes, key=lambda change: len(change.key) + _size(change.after))
    low, high = 0, len(by_size)
    while low < high:
        middle = high - 1 if high == len(by_size) else (low + high) // 2
        if await _fits(client, by_size[middle]):
            low = middle + 1
        else:
            high = middle
    return sorted(change.key for change in by_size[low:])


async def _fits(client: aio.Client, change: Change) -> bool:
    """Sends a transaction that is as large as the write, but whose condition is never true."""
    assert change.after is not None, "an import deletes no key"
    false_comparison = aio.Compare.version(change.key) < 0
    put = aio.Op.put(change.key, bytes(len(change.after.value)), lease=change.after.lease)
    try:
        await throttled(partial(client.txn, [false_comparison], success=[put]))
    except aio.RequestTooLarge:
        return False
    return True


def _size(pair: aio.KeyValue | None) -> int:
    return len(pair.key) + len(pair.value) if pair else 0
