"""Writes a list of changes to a cluster in transactions that never overwrite a concurrent change.

Each write is guarded by the modification revision that its key had when the change was computed.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from kvstore import client as aio

TXN_KEYS = 128
"""Keys per transaction: the default of --max-txn-ops."""
TXN_BYTES = 1 << 20
"""Bytes of keys and values per transaction, which leaves a margin below the default of --max-request-bytes."""
THROTTLED_ATTEMPTS = 100
"""The maximum number of attempts for a request that a rate quota rejects. Without this limit, the retries would never
end if other clients use the whole quota."""
# The reasons why a key was not written. Messages put them after the word "because".
MODIFIED = "of a concurrent change"
LEASE_EXPIRED = "the lease has just expired"
TOO_LARGE = "a guarded write would exceed --max-request-bytes"
_RETRY_AFTER = re.compile(r"the next in (\d+) ms$")


class Change(NamedTuple):
    """A key with its current and its new state. None means that the key does not exist."""

    key: bytes
    before: aio.KeyValue | None
    after: aio.KeyValue | None


@dataclass
class Outcome:
    """What `write` has done so far. It remains accurate if `write` raises an exception."""

    written: int = 0
    revisions: list[int] = field(default_factory=list)
    """The revision of each committed transaction."""
    rejected: dict[bytes, str] = field(default_factory=dict)
    """The reason for each key that was not written: MODIFIED, LEASE_EXPIRED or TOO_LARGE."""
    unknown: int = 0
    """The number of keys in a transaction that may or may not have been committed."""


async def write(
    client: aio.Client,
    changes: Sequence[Change],
    outcome: Outcome,
    proceed: Callable[[], bool],
    *,
    skip: bool,
) -> None:
    """Writes the changes and records the result in `outcome`. Raises ClientError.

    `proceed` is called before each transaction and stops the work by returning False. If a key cannot be written and
    `skip` is true, the other keys are still written. If `skip` is false, the work stops, and no key of that transaction
    is written.
    """
    # Changes that free space come first, so that they make room under a quota for the others.
    ordered_changes = sorted(changes, key=lambda change: _size(change.after) > _size(change.before))
    pending_batches = list(_batches(ordered_changes))[::-1]
    while pending_batches and proceed():
        batch = pending_batches.pop()
        reason = await _commit(client, batch, outcome)
        if reason is None:
            continue
        if len(batch) > 1 and (skip or reason == TOO_LARGE):
            # Bisection finds both the offending keys and the size that this cluster accepts.
            middle = len(batch) // 2
            pending_batches += [batch[middle:], batch[:middle]]
            continue
        outcome.rejected.update((change.key, reason) for change in batch)
        if not skip:
            return


async def _commit(client: aio.Client, batch: Sequence[Change], outcome: Outcome) -> str | None:
    """Sends one transaction. Returns None if it was committed, and otherwise the reason why it had no effect."""
    guards = [
        aio.Compare.mod_revision(key) == (before.mod_revision if before else 0) for key, before, _ in batch
    ]
    writes = [
        aio.Op.put(key, after.value, lease=after.lease) if after else aio.Op.delete(key)
        for key, _, after in batch
    ]
    try:
        result = await throttled(lambda: client.txn(guards, success=writes))
    except aio.RequestTooLarge, aio.TooManyOperations:
        return TOO_LARGE
    except aio.LeaseNotFound:
        return LEASE_EXPIRED
    except aio.ClientError as error:
        outcome.unknown = 0 if error.definite else len(batch)
        raise
    if not result.succeeded:
        return MODIFIED
    outcome.written += len(batch)
    outcome.revisions.append(result.revision)
    return None


async def denied_keys(client: aio.Client, changes: Sequence[Change]) -> list[bytes]:
    """Returns the keys that the user may not write, or may not attach to the required lease. Writes nothing."""
    denied: list[bytes] = []
    pending_batches = (
        list(_batches(changes))[::-1] if changes and (await client.auth_status()).enabled else []
    )
    while pending_batches:
        batch = pending_batches.pop()
        # The server authorizes both branches of a transaction. No version is negative, so the comparison fails and
        # nothing is written.
        false_comparison = aio.Compare.version(batch[0].key) < 0
        writes = [
            aio.Op.put(key, b"", lease=after.lease) if after else aio.Op.delete(key)
            for key, _, after in batch
        ]
        try:
            await throttled(partial(client.txn, [false_comparison], success=writes))
        except (aio.PermissionDenied, aio.RequestTooLarge, aio.TooManyOperations) as error:
            if middle := len(batch) // 2:
                pending_batches += [batch[middle:], batch[:middle]]
            elif isinstance(error, aio.PermissionDenied):
                denied.append(batch[0].key)
    return denied


def _batches(changes: Sequence[Change]) -> Iterator[list[Change]]:
    batch: list[Change] = []
    total = 0
    for change in changes:
        # The key counts twice, because the guard repeats it.
        size = 2 * len(change.key) + len(change.after.value if change.after else b"")
        if batch and (len(batch) == TXN_KEYS or total + size > TXN_BYTES):
            yield batch
            batch, total = [], 0
        batch.append(change)
        total += size
    if batch:
        yield batch


def _size(pair: aio.KeyValue | None) -> int:
    return len(pair.key) + len(pair.value) if pair else 0


async def throttled[Result](request: Callable[[], Awaitable[Result]]) -> Result:
    """Sends a request, and repeats it after the delay that a rate quota asks for. Raises ClientError."""
    for _ in range(THROTTLED_ATTEMPTS - 1):
        try:
            return await request()
        except aio.QuotaExceeded as error:
            delay = _RETRY_AFTER.search(error.message)
            if delay is None:  # a quota on bytes or keys, which waiting does not help
                raise
            await asyncio.sleep(int(delay[1]) / 1000)
    return await request()


class Leases:
    """Looks up whether leases exist, once per lease. Listing all leases instead would require the root role."""

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._exists: dict[int, bool] = {}

    async def has_expired(self, lease_id: int) -> bool:
        """Returns whether the lease has expired or was revoked. The ID 0, which means no lease, never expires."""
        if lease_id and lease_id not in self._exists:
            self._exists[lease_id] = (await self._client.lease_time_to_live(lease_id)).ttl_s >= 0
        return not self._exists.get(lease_id, True)
