"""Obtains and renews a certificate for every routed host.

Every proxy that has an ACME contact runs an Issuer. A *site* is a host name together with a CA. When a site's next step
is due (schedule.py), the proxies race for the site's lock. The winner stores its progress after each step, and only
while it holds the lock. If the winner dies, the lock expires and another proxy resumes the same order, so the CA issues
one certificate however often that happens.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, Protocol

from kvstore.client import Client, ClientError, Compare, Op
from kvstore.client.results import RangeResult
from kvstore.services.certificates import schedule
from kvstore.services.certificates.feed import Mirror
from kvstore.services.certificates.records import (
    Account,
    Certificate,
    Order,
    Site,
    account_key,
    decode,
    encode,
    is_certifiable,
)
from kvstore.services.certificates.schedule import Action, Window
from kvstore.services.certificates.worker_process import AuthorityError, Progress
from kvstore.shared.instance import format_time

LOCK_TTL_S = 5
"""A proxy that dies during an order delays it by about this many seconds."""
PAUSE_S = 1.0
"""Seconds between two attempts of one proxy on one site. The pause also lets another proxy go first after a failure."""
FIRST_POLL_S, MAX_POLL_S = 0.1, 3.0
ORDER_TIMEOUT_S = 120.0
"""An order that the CA has not finished after this many seconds is postponed."""
MAX_SLEEP_S = 60.0  # bounds the effect of a change of the wall clock

log = logging.getLogger(__name__)


class Worker(Protocol):
    async def call(self, method: str, *arguments: object) -> Any:
        """Returns the result of a method of Authority. Raises AuthorityError."""


class LockLost(Exception):
    """The site's lock has expired, so another proxy may have continued the order."""


def wall_clock_ms() -> int:
    return time.time_ns() // 10**6


class Issuer:
    """Starts an attempt for each site whose next step is due. run() continues until it is canceled."""

    def __init__(
        self,
        mirror: Mirror,
        worker: Worker,
        authority: str,
        secret_id: str,
        is_supplied: Callable[[str], bool],
        clock_ms: Callable[[], int] = wall_clock_ms,
    ) -> None:
        """`is_supplied` returns whether a user has supplied an unexpired certificate for a host."""
        self._mirror = mirror
        self._worker = worker
        self._authority = authority
        self._secret_id = secret_id
        self._is_supplied = is_supplied
        self._clock_ms = clock_ms
        self._sites: set[Site] | None = None  # None until the routes are known
        self._active_sites: set[Site] = set()  # sites that a task of this proxy is working on
        self._failed_sites: set[Site] = set()  # sites whose last order by this proxy failed
        self._wake = asyncio.Event()
        mirror.listeners.append(self._wake.set)

    def set_hosts(self, hosts: Iterable[str]) -> None:
        """Sets the hosts of all routes. A wildcard would need a DNS challenge, and is ignored."""
        names = (host for host in hosts if is_certifiable(host) and not host.startswith("*"))
        self._sites = {Site(name, self._authority) for name in names}
        self._wake.set()

    async def run(self, client: Client) -> None:
        await self._mirror.listed.wait()
        async with asyncio.TaskGroup() as group:
            while True:
                self._wake.clear()
                due_steps, sleep_s = self._due_steps()
                for site, action in due_steps:
                    self._active_sites.add(site)
                    group.create_task(self._work_on(client, site, action), name=f"certificate {site.name}")
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(sleep_s):
                        await self._wake.wait()

    def _due_steps(self) -> tuple[list[tuple[Site, Action | None]], float]:
        """Returns the steps that are due, and the seconds until the next one. An action of None means that the site's
        records are to be deleted.
        """
        records, now_ms, sleep_s = self._mirror.records, self._clock_ms(), MAX_SLEEP_S
        due_steps: list[tuple[Site, Action | None]] = []
        if self._sites is None or not self._mirror.accepts(self._secret_id):
            return due_steps, sleep_s
        stored_sites = {
            Site(name, authority)
            for by_name in (records.issued, records.orders)
            for name, by_authority in by_name.items()
            for authority in by_authority
        }
        for site in (self._sites | stored_sites) - self._active_sites - records.locks:
            certificate, order = records.certificate(site).record, records.order(site).record
            if site not in self._sites or self._is_supplied(site.name):
                if site in stored_sites and schedule.is_obsolete(certificate, order, now_ms):
                    due_steps.append((site, None))
                continue
            action, at_ms = schedule.next_step(certificate, order, now_ms)
            left_s = (at_ms - now_ms) / 1000 + (PAUSE_S if site in self._failed_sites else 0)
            if left_s <= 0:
                due_steps.append((site, action))
            else:
                sleep_s = min(sleep_s, left_s)
        return due_steps, sleep_s

    async def _work_on(self, client: Client, site: Site, action: Action | None) -> None:
        """Performs one step, unless another proxy holds the site's lock or the site's records have changed."""
        records = self._mirror.records
        certificate, order = records.certificate(site), records.order(site)
        conditions = [
            Compare.version(site.key("locks")) == 0,
            Compare.mod_revision(site.key("issued")) == certificate.revision,
            Compare.mod_revision(site.key("orders")) == order.revision,
        ]
        self._failed_sites.discard(site)
        try:
            if action is None:
                await client.txn(conditions, [Op.delete(site.key("issued")), Op.delete(site.key("orders"))])
            else:
                async with client.lease(LOCK_TTL_S) as lease:
                    lock_put = Op.put(site.key("locks"), b"", lease=lease.id)
                    if (await client.txn(conditions, [lock_put])).succeeded:
                        attempt = Attempt(client, self._worker, site, lease.id, order.record, self._clock_ms)
                        if action is Action.CHECK:
                            await attempt.check(certificate.record)
                        elif not await attempt.order(certificate.record, self._secret_id):
                            self._failed_sites.add(site)
        except (ClientError, LockLost) as error:
            log.warning("%s: the work on its certificate was interrupted: %s", site.name, error)
        except Exception:
            log.exception("%s: internal error while obtaining a certificate", site.name)
            await asyncio.sleep(MAX_SLEEP_S)
        await asyncio.sleep(PAUSE_S)
        self._active_sites.discard(site)
        self._wake.set()


class Attempt:
    """The work on one site while its lock is held. All methods raise ClientError and LockLost."""

    def __init__(
        self,
        client: Client,
        worker: Worker,
        site: Site,
        lease_id: int,
        order: Order,
        clock_ms: Callable[[], int],
    ) -> None:
        self._client = client
        self._worker = worker
        self._site = site
        self._lease_id = lease_id
        self._order = order
        self._clock_ms = clock_ms

    async def check(self, certificate: Certificate) -> None:
        """Asks the CA when to renew a certificate, and stores the answer."""
        try:
            times, retry_after_ms = await self._worker.call("renewal_window", certificate.renewal_id)
        except AuthorityError as error:
            log.info("%s: no renewal information: %s", self._site.name, error)
            times, retry_after_ms = [], error.retry_after_ms
        window = Window(*times) if times else None
        await self._store(
            schedule.checked(self._order, certificate, window, self._clock_ms(), retry_after_ms)
        )

    async def order(self, current: Certificate, secret_id: str) -> bool:
        """Starts or resumes an order, and stores the certificate or the error. Returns whether the order succeeded."""
        name = self._site.name
        try:
            account = await self._account(secret_id)
            if self._order.url:
                log.info("%s: resuming the order of a certificate", name)
            else:
                log.info("%s: ordering a certificate", name)
                key = await self._worker.call("new_key")
                url = await self._worker.call("new_order", account, name, current.renewal_id)
                await self._store(replace(self._order, url=url, key=key, secret_id=secret_id))
            certificate = await self._complete(account)
        except AuthorityError as error:
            next_state = schedule.rejected if error.is_final else schedule.postponed
            await self._store(next_state(self._order, str(error), self._clock_ms(), error.retry_after_ms))
            retry_time = format_time(self._order.retry_ms)
            log.warning("%s: cannot obtain a certificate: %s; next attempt at %s", name, error, retry_time)
            return False
        certificate_put = Op.put(self._site.key("issued"), encode(certificate))
        await self._store(schedule.succeeded(self._order, certificate, self._clock_ms()), certificate_put)
        log.info("%s: obtained a certificate that expires at %s", name, format_time(certificate.not_after_ms))
        return True

    async def _account(self, secret_id: str) -> str:
        """Returns the encrypted key of the CA's account, after creating the key if no proxy has done so. Raises
        AuthorityError.
        """
        key = account_key(self._site.authority)
        if not (get_result := await self._client.get(key)).kvs:
            value = encode(Account(await self._worker.call("new_key"), secret_id))
            result = await self._client.txn(
                [Compare.version(key) == 0], [Op.put(key, value), Op.get(key)], [Op.get(key)]
            )
            assert isinstance(result.responses[-1], RangeResult)
            get_result = result.responses[-1]
        try:
            account = decode(Account, get_result.kvs[0].value)
        except ValueError as error:
            raise AuthorityError(f"{key.decode()} is invalid: {error}; delete it") from None
        if account.secret_id != secret_id:
            raise LockLost("a proxy with another secret has created the account")
        return account.key

    async def _complete(self, account: str) -> Certificate:
        """Takes the stored order through its remaining states. Raises AuthorityError."""
        call, url, key = self._worker.call, self._order.url, self._order.key
        loop = asyncio.get_running_loop()
        deadline, poll_s = loop.time() + ORDER_TIMEOUT_S, FIRST_POLL_S
        # For each order status, the outcome of the request that this proxy sent in that status. A rejection may only
        # mean that the previous holder of the lock already sent the same request, so the rejection is raised only if
        # the status does not advance.
        outcomes: dict[str, AuthorityError | None] = {}
        while True:
            progress = Progress(*await call("progress", account, url))
            if progress.status == "valid":
                return Certificate(**await call("download", account, url, key))
            if (rejection := outcomes.get(progress.status)) is not None:
                raise rejection
            if progress.status in ("challenged", "ready") and progress.status not in outcomes:
                outcomes[progress.status], poll_s = await self._advance(account, progress), FIRST_POLL_S
            elif loop.time() > deadline:
                raise AuthorityError(f"the CA has not completed the order within {ORDER_TIMEOUT_S:g} s")
            else:
                poll_s = max(min(poll_s * 1.5, MAX_POLL_S), min(progress.retry_after_ms / 1000, MAX_SLEEP_S))
            await asyncio.sleep(poll_s)

    async def _advance(self, account: str, progress: Progress) -> AuthorityError | None:
        """Answers the challenge or finalizes the order. Returns the AuthorityError if retrying would not help, and
        raises the error if it is temporary.
        """
        order = self._order
        try:
            if progress.status == "challenged":
                await self._store(replace(order, challenge=progress.challenge_response))
                await self._worker.call("answer", account, progress.challenge_url)
            else:
                await self._worker.call("finalize", account, order.url, self._site.name, order.key)
        except AuthorityError as error:
            if not error.is_final:
                raise
            return error
        return None

    async def _store(self, order: Order, *other_writes: Op) -> None:
        """Writes the order and `other_writes` atomically, provided that the lock is still held."""
        order = replace(order, updated_ms=self._clock_ms())
        is_locked = Compare.lease(self._site.key("locks")) == self._lease_id
        writes = [Op.put(self._site.key("orders"), encode(order)), *other_writes]
        if not (await self._client.txn([is_locked], writes)).succeeded:
            raise LockLost("its lock has expired")
        self._order = order
