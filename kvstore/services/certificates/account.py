"""Creates, registers, pauses and replaces the ACME account that all proxies share."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace

from kvstore.client import Client, Compare, Op
from kvstore.services.certificates import schedule
from kvstore.services.certificates.records import Account, Stored, account_key, decode, encode
from kvstore.services.certificates.schedule import Cause
from kvstore.services.certificates.worker_process import AuthorityError, Worker

log = logging.getLogger(__name__)


class AccountUnavailable(Exception):
    """The account is paused, or its key is encrypted with another secret."""


class SharedAccount:
    """One proxy's access to the stored account. The coroutines raise ClientError."""

    def __init__(
        self, client: Client, worker: Worker, authority: str, secret_id: str, clock_ms: Callable[[], int]
    ) -> None:
        self.has_failed = False  # whether this proxy's last order ended in a pause
        self._client = client
        self._worker = worker
        self._key = account_key(authority)
        self._secret_id = secret_id
        self._clock_ms = clock_ms
        self._opening = asyncio.Lock()  # Some CAs fail if one key is registered concurrently.

    def pause_end_ms(self, account: Account) -> int:
        """Returns the time before which this proxy must not contact the CA."""
        if account.cause == Cause.CONFIGURATION and not self.has_failed:
            return 0  # This proxy may have other settings than the one that failed.
        return schedule.plausible(account.retry_ms, self._clock_ms())

    async def open(self) -> Account:
        """Returns the account, after creating and registering it if necessary. Raises AccountUnavailable, and
        AuthorityError after pausing the account."""
        async with self._opening:
            while True:
                account, revision = await self._read()
                if (
                    account.secret_id not in ("", self._secret_id)
                    or self.pause_end_ms(account) > self._clock_ms()
                ):
                    raise AccountUnavailable
                if account.key and account.url:
                    return account
                try:
                    await self._write(await self._prepare(account), revision)
                except AuthorityError as error:
                    await self.record(account, error)
                    raise

    async def record(self, used: Account, error: AuthorityError | None) -> None:
        """Starts or ends the pause after an attempt with the account `used`."""
        self.has_failed = is_shared = error is not None and error.cause in schedule.SHARED_CAUSES
        while True:
            account, revision = await self._read()
            if account.key != used.key:
                return
            if error is not None and is_shared:
                changed = schedule.paused(
                    account, str(error), self._clock_ms(), error.retry_after_ms, error.cause
                )
                if error.is_account_invalid:
                    changed = replace(changed, url="")
            else:
                changed = schedule.resumed(account, self._clock_ms())
            if changed == account or await self._write(changed, revision):
                return

    async def _prepare(self, account: Account) -> Account:
        """Returns the account with a new key, or with its URL. The key is stored before it is registered, because
        some credentials for external account binding work only once. Raises AuthorityError."""
        if account.key:
            try:
                return replace(account, url=await self._worker.call("register", account.key))
            except AuthorityError as error:
                if not error.is_account_invalid or not schedule.may_replace(account, self._clock_ms()):
                    raise
                log.warning("replacing the ACME account: %s", error)
                account = replace(account, replaced_ms=self._clock_ms())
        return replace(account, key=await self._worker.call("new_key"), secret_id=self._secret_id, url="")

    async def _read(self) -> Stored[Account]:
        """Returns the stored account, which is empty if the key is missing or invalid."""
        if not (kvs := (await self._client.get(self._key)).kvs):
            return Stored(Account(), 0)
        with contextlib.suppress(ValueError):
            return Stored(decode(Account, kvs[0].value), kvs[0].mod_revision)
        return Stored(Account(), kvs[0].mod_revision)

    async def _write(self, account: Account, revision: int) -> bool:
        is_unchanged = Compare.mod_revision(self._key) == revision
        return (await self._client.txn([is_unchanged], [Op.put(self._key, encode(account))])).succeeded
