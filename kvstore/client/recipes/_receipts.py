"""Applies a transaction exactly once, and finds out its result even if the response is lost.

The transaction also writes to a key, the receipt, on the condition that the receipt is unchanged.

Invariant: at most one attempt has an effect, however late the others arrive, and a result that the caller receives is
final. The next transaction reuses the key, so a client has one receipt per concurrent transaction. Receipts have a
lease that is never renewed, and is revoked when the client is closed.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import shlex
import time
import weakref
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from kvstore.client.arguments import to_text
from kvstore.client.compare import Compare, Op
from kvstore.client.errors import (
    ClientError,
    LeaseNotFound,
    NoSpace,
    OutcomeUnknown,
    PermissionDenied,
    QuotaExceeded,
    RequestTooLarge,
)
from kvstore.client.results import KeyValue, RangeResult, TxnResult
from kvstore.client.rpc.repeat import ATTEMPTS_MAX
from kvstore.client.threads.turns import Turn
from kvstore.client.values import ValueClient
from kvstore.shared.lock_keys import key_of

TTL_S = 120
"""The seconds for which a receipt lasts. Its lease serves new transactions for half of this time, which leaves the
other half for retries."""
RETRY_S = 0.2
REFUSALS = (PermissionDenied, NoSpace, QuotaExceeded, RequestTooLarge)
"""The errors with which the store may reject a transaction only because of the keys that a recipe adds to it."""
_APPLIED, _NOT_APPLIED = b"1", b"0"

log = logging.getLogger(__name__)


class _Receipt(NamedTuple):
    key: bytes
    revision: int  # 0 before the first write


@dataclass
class _Receipts:
    """The receipts that one client has under one prefix and lease."""

    lease_id: int = 0
    pid: int = field(default_factory=os.getpid)
    usable_until: float = field(default_factory=lambda: time.monotonic() + TTL_S / 2)
    free: list[_Receipt] = field(default_factory=list)
    is_forbidden: bool = False

    @property
    def is_usable(self) -> bool:
        return self.pid == os.getpid() and time.monotonic() < self.usable_until


@dataclass
class _OfClient:
    """The state of one client. Threads share it without a mutex, because each change is one atomic operation."""

    by_prefix: dict[bytes, _Receipts] = field(default_factory=dict)
    warned: set[bytes] = field(default_factory=set)

    def current(self, prefix: bytes) -> _Receipts:
        receipts = self.by_prefix.get(prefix)
        if receipts is None or not receipts.is_usable:
            # The queues of one client share a lease.
            usable = {name: each for name, each in self.by_prefix.copy().items() if each.is_usable}
            shared = next((each for each in usable.values() if each.lease_id), _Receipts())
            receipts = usable[prefix] = _Receipts(shared.lease_id, usable_until=shared.usable_until)
            self.by_prefix = usable
        return receipts


_of_client: weakref.WeakKeyDictionary[ValueClient, _OfClient] = weakref.WeakKeyDictionary()


class _ReceiptGone(Exception):
    """Nothing was applied, because the receipt or its lease was removed before the first attempt."""


@contextlib.asynccontextmanager
async def time_limit(client: ValueClient) -> AsyncIterator[None]:
    """Limits a wait for `apply_once()` to the time that `until_known()` can take. Raises OutcomeUnknown."""
    limit_s = ATTEMPTS_MAX * client.caller.settings.timeout_s
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError:
        raise OutcomeUnknown(f"the store has not confirmed the write in {limit_s:g} s") from None


async def apply_once(
    client: ValueClient, prefix: bytes, compare: Sequence[Compare], ops: Sequence[Op], *, insist: bool = False
) -> bool:
    """Applies `ops` if `compare` holds, and returns whether it did. Receipts are stored under `prefix`. An outage is
    waited out without a limit once an attempt may have been applied, or with `insist` in any case.

    If the store accepts the transaction only without a receipt, it is sent once, and may raise OutcomeUnknown."""
    state = _of_client.get(client) or _of_client.setdefault(client, _OfClient())
    while True:
        receipts = state.current(prefix)
        try:
            if receipts.is_forbidden:
                return (await client.txn(compare, ops)).succeeded
            try:
                return await _with_receipt(client, receipts, prefix, compare, ops)
            except REFUSALS as refusal:
                # A full store must still let consumers remove values, and a role may cover only the values.
                is_applied = (await client.txn(compare, ops)).succeeded
                receipts.is_forbidden = isinstance(refusal, PermissionDenied)
                if prefix not in state.warned:
                    state.warned.add(prefix)
                    _warn(to_text(prefix), refusal)
                return is_applied
        except _ReceiptGone:
            state.by_prefix = {}
        except ClientError as error:
            if not (insist and error.elsewhere):
                raise
            await asyncio.sleep(RETRY_S)


def _warn(prefix: str, refusal: ClientError) -> None:
    if isinstance(refusal, PermissionDenied):
        log.warning(
            "cannot write under %r, so a lost response can lose a value: run "
            "`kvctl role grant-permission ROLE readwrite --prefix %s`",
            prefix,
            shlex.quote(prefix),
        )
    else:
        log.warning(
            "a write was rejected and repeated without its receipt under %r, so a lost response could have lost a "
            "value: %s",
            prefix,
            refusal.message,
        )


async def _with_receipt(
    client: ValueClient, receipts: _Receipts, prefix: bytes, compare: Sequence[Compare], ops: Sequence[Op]
) -> bool:
    lease_id = await _lease_id(client, receipts)
    try:
        receipt = receipts.free.pop()
    except IndexError:  # The key ends like that of a lock, so that no group lists it.
        receipt = _Receipt(key_of(prefix + secrets.token_hex(8).encode() + b"/", lease_id), 0)
    is_unchanged = Compare.mod_revision(receipt.key) == receipt.revision
    ops, read = [*ops, Op.put(receipt.key, _APPLIED, lease=lease_id)], [Op.get(receipt.key)]
    try:
        # While there is only one attempt, a false condition is final without a record.
        result = await client.txn([is_unchanged, *compare], ops, read)
    except OutcomeUnknown as doubt:
        recorded = Op.txn(compare, ops, [Op.put(receipt.key, _NOT_APPLIED, lease=lease_id)])
        written = await _settle(client, receipt, [is_unchanged], recorded, doubt)
    except NoSpace:  # etcd applies the write that crosses its quota, and still returns this error.
        if (found := await _written(client, receipt, must_know=True)) is None:
            receipts.free.append(receipt)
            raise
        written = found
    except ClientError as error:
        receipts.free.append(receipt)
        # The caller's operations may name another lease that is missing.
        if isinstance(error, LeaseNotFound) and (await client.lease_time_to_live(lease_id)).ttl_s <= 0:
            raise _ReceiptGone from None
        raise
    else:
        if not result.succeeded and _revision(_read_result(result)) != receipt.revision:
            raise _ReceiptGone
        written = result.succeeded, result.revision if result.succeeded else receipt.revision
    is_applied, revision = written
    receipts.free.append(_Receipt(receipt.key, revision))
    return is_applied


async def _lease_id(client: ValueClient, receipts: _Receipts) -> int:
    """Returns the lease of the receipts, which the first call grants. Calls return in the order in which they began,
    so that overlapping puts reach the queue in that order."""
    async with Turn(id(receipts)) as turn:
        while not receipts.lease_id:
            try:
                receipts.lease_id = (await client.lease_grant(TTL_S)).id
                client.caller.scratch_lease_ids.append(receipts.lease_id)
            except OutcomeUnknown:  # A duplicate lease has no keys, and expires.
                await _prepare_retry(client)
        turn.admit_all()  # Otherwise a busy client would send only one transaction per iteration of its loop.
    return receipts.lease_id


async def _settle(
    client: ValueClient, receipt: _Receipt, compare: Sequence[Compare], recorded: Op, doubt: OutcomeUnknown
) -> tuple[bool, int]:
    """Repeats a transaction until the store responds. `recorded` writes the receipt whatever its result. Returns
    whether any attempt was applied, and the receipt's revision. Raises `doubt` if the receipt cannot tell."""
    while True:
        await _prepare_retry(client)
        try:
            result = await client.txn(compare, [recorded], [Op.get(receipt.key)])
        except ClientError as error:
            if error.elsewhere or isinstance(error, OutcomeUnknown):
                continue
            if written := await _written(client, receipt, must_know=False):
                return written
            raise doubt from error
        if result.succeeded:
            return cast(TxnResult, result.responses[0]).succeeded, result.revision
        if written := _outcome(receipt, _read_result(result)):
            return written
        raise doubt


async def _prepare_retry(client: ValueClient) -> None:
    await asyncio.sleep(RETRY_S)
    await client.caller.replace_silent_connections()


async def _written(client: ValueClient, receipt: _Receipt, *, must_know: bool) -> tuple[bool, int] | None:
    """Reads the outcome that an attempt has recorded. If the read fails, `must_know` raises OutcomeUnknown."""
    try:
        return _outcome(receipt, (await client.get(receipt.key)).kvs)
    except ClientError as error:
        if must_know:
            raise OutcomeUnknown(f"the store is full, and may have applied the write: {error}") from error
        return None


def _outcome(receipt: _Receipt, found: Sequence[KeyValue]) -> tuple[bool, int] | None:
    return (found[0].value == _APPLIED, _revision(found)) if _revision(found) > receipt.revision else None


def _read_result(result: TxnResult) -> Sequence[KeyValue]:
    return cast(RangeResult, result.responses[0]).kvs


def _revision(found: Sequence[KeyValue]) -> int:
    return found[0].mod_revision if found else 0
