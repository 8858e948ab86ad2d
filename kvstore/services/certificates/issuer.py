"""Obtains and renews a certificate for every routed host.

Every proxy that has an ACME contact runs an Issuer. A *site* is a host name together with a CA. When a site's next step
is due (schedule.py), the proxies race for the site's lock. The winner stores its progress after each step, and only
while it holds the lock. If the winner dies, the lock expires and another proxy resumes the same order, so the CA issues
one certificate however often that happens.

A change of a route or a record plans only the affected sites again.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable

from kvstore.client import Client, ClientError, Compare, Op
from kvstore.services.certificates import schedule
from kvstore.services.certificates.account import AccountUnavailable, SharedAccount
from kvstore.services.certificates.agenda import Agenda
from kvstore.services.certificates.attempt import Attempt, LockLost
from kvstore.services.certificates.feed import Mirror
from kvstore.services.certificates.probe import observe
from kvstore.services.certificates.reachability import Probe, Reachability
from kvstore.services.certificates.records import Certificate, Order, Site, Stored, is_certifiable
from kvstore.services.certificates.schedule import Action, Step
from kvstore.services.certificates.worker_process import Worker

MAX_ATTEMPTS = 8
"""The most sites that one proxy works on concurrently."""
LOCK_CHECK_MS = 60_000
"""A locked site is tried after this many milliseconds, because an imported lock without a lease never expires."""
LOCK_TTL_S = 5
"""A proxy that dies during an order delays it by about this many seconds."""
PAUSE_S = 1.0
"""Seconds between two attempts of one proxy on one site. The pause also lets another proxy go first after a failure."""
MAX_SLEEP_S = 60.0  # bounds the effect of a change of the wall clock

log = logging.getLogger(__name__)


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
        not_before_ms: Callable[[str], int],
        clock_ms: Callable[[], int] = wall_clock_ms,
        probe: Probe = observe,
    ) -> None:
        """`not_before_ms` returns the time before which a host needs no order. Call reconsider() when it changes."""
        self._mirror = mirror
        self._worker = worker
        self._authority = authority
        self._secret_id = secret_id
        self._not_before_ms = not_before_ms
        self._clock_ms = clock_ms
        self._hosts: set[str] = set()
        self._has_routes = asyncio.Event()
        self._changed_names: set[str] = set()  # names whose sites have to be planned again
        self._agenda = Agenda()
        self._active_sites: set[Site] = set()  # sites that this proxy is working on, or pausing after
        self._failed_sites: set[Site] = set()  # sites whose last order by this proxy failed
        self._attempts = 0  # in progress
        self._max_attempts = MAX_ATTEMPTS  # 1 after a pause of the account, and one more after each result
        self._reachability = Reachability(
            probe,
            lambda name: mirror.records.order(Site(name, authority)).record,
            lambda name: self.reconsider([name]),
            clock_ms,
        )
        self._wake = asyncio.Event()
        mirror.name_listeners.append(self.reconsider)

    def update_hosts(self, added: Iterable[str], removed: Iterable[str]) -> None:
        """Applies a change of the routes. A wildcard would need a DNS challenge, and is ignored."""
        new, old = {host for host in added if is_certifiable(host) and not host.startswith("*")}, set(removed)
        self._hosts -= old
        self._hosts |= new
        self._has_routes.set()
        self.reconsider(new | old)

    def reconsider(self, names: Iterable[str] | None) -> None:
        """Plans the next steps of these names again, or of all names for None."""
        records = self._mirror.records
        self._changed_names.update(
            (*self._hosts, *records.issued, *records.orders) if names is None else names
        )
        self._wake.set()

    async def run(self, client: Client) -> None:
        await self._mirror.listed.wait()
        await self._has_routes.wait()
        account = SharedAccount(client, self._worker, self._authority, self._secret_id, self._clock_ms)
        planned_ms = float("inf")
        async with asyncio.TaskGroup() as group:
            while True:
                # This is the first iteration, or the clock was set back.
                if (now_ms := self._clock_ms()) < planned_ms:
                    self.reconsider(None)
                planned_ms = now_ms
                self._wake.clear()
                for name in sorted(self._changed_names):
                    self._plan(name, group, now_ms)
                self._changed_names.clear()
                sleep_s = self._start_due_steps(client, account, group, now_ms)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(sleep_s, MAX_SLEEP_S)):
                        await self._wake.wait()

    def _plan(self, name: str, group: asyncio.TaskGroup, now_ms: int) -> None:
        """Updates the agenda for all sites of a name, and starts or stops watching the name."""
        records = self._mirror.records
        is_wanted = name in self._hosts and self._not_before_ms(name) <= now_ms
        if is_wanted and schedule.is_watched(records.order(Site(name, self._authority)).record):
            self._reachability.watch(name, group)
        else:
            self._reachability.forget(name)
        for authority in {self._authority, *records.issued.get(name, ()), *records.orders.get(name, ())}:
            site = Site(name, authority)
            if site in self._active_sites or (step := self._next_step(site, now_ms)) is None:
                self._agenda.discard(site)
                continue
            certificate, order = records.certificate(site).record, records.order(site).record
            rank = schedule.rank(step, certificate, order, now_ms, self._reachability.signs.get(name))
            at_ms = max(step.at_ms, now_ms + LOCK_CHECK_MS) if site in records.locks else step.at_ms
            self._agenda.put(site, at_ms, rank)

    def _next_step(self, site: Site, now_ms: int) -> Step | None:
        certificate, order = self._mirror.records.certificate(site), self._mirror.records.order(site)
        deletion = None
        if certificate.revision or order.revision:
            deletion = Step(Action.DELETE, schedule.deletion_time(certificate.record, order.record, now_ms))
        if site.authority != self._authority or site.name not in self._hosts:
            return deletion
        not_before_ms = self._not_before_ms(site.name)
        if deletion and max(now_ms, deletion.at_ms) < not_before_ms:
            return deletion
        sign = self._reachability.signs.get(site.name)
        action, at_ms = schedule.next_step(certificate.record, order.record, now_ms, sign)
        return Step(action, max(at_ms + int(PAUSE_S * 1000) * (site in self._failed_sites), not_before_ms))

    def _start_due_steps(
        self, client: Client, account: SharedAccount, group: asyncio.TaskGroup, now_ms: int
    ) -> float:
        """Starts as many steps as the limits allow, and returns the seconds until more may be due."""
        records = self._mirror.records
        if not self._mirror.accepts(self._secret_id):
            return MAX_SLEEP_S
        if stored := records.accounts.get(self._authority):
            # A proxy that failed goes last, because it may be the only one that cannot reach the CA.
            pause_s = (account.pause_end_ms(stored.record) - now_ms) / 1000 + PAUSE_S * account.has_failed
            if pause_s > 0:
                self._max_attempts = 1
                return pause_s
        while self._attempts < self._max_attempts:
            if (site := self._agenda.pop(now_ms)) is None:
                return (self._agenda.next_ms - now_ms) / 1000
            if (step := self._next_step(site, now_ms)) is None or step.at_ms > now_ms:
                self.reconsider([site.name])
                continue
            self._attempts += 1
            self._active_sites.add(site)
            work = self._work_on(
                client, account, site, step.action, records.certificate(site), records.order(site)
            )
            group.create_task(work, name=f"certificate {site.name}")
        return MAX_SLEEP_S

    async def _work_on(
        self,
        client: Client,
        account: SharedAccount,
        site: Site,
        action: Action,
        certificate: Stored[Certificate],
        order: Stored[Order],
    ) -> None:
        """Performs one step, unless another proxy holds the site's lock or the site's records have changed."""
        conditions = [
            Compare.lease(site.key("locks")) == 0,
            Compare.mod_revision(site.key("issued")) == certificate.revision,
            Compare.mod_revision(site.key("orders")) == order.revision,
        ]
        self._failed_sites.discard(site)
        pause_s = PAUSE_S
        try:
            if action is Action.DELETE:
                await client.txn(conditions, [Op.delete(site.key("issued")), Op.delete(site.key("orders"))])
            else:
                async with client.lease(LOCK_TTL_S) as lease:
                    lock_put = Op.put(site.key("locks"), b"", lease=lease.id)
                    if (await client.txn(conditions, [lock_put])).succeeded:
                        attempt = Attempt(client, self._worker, site, lease.id, order.record, self._clock_ms)
                        seen = self._reachability.observations.get(site.name)
                        if action is Action.CHECK:
                            await attempt.check(certificate.record)
                        elif not await attempt.order(certificate.record, account, seen):
                            self._failed_sites.add(site)
                        self._max_attempts = min(self._max_attempts + 1, MAX_ATTEMPTS)
        except AccountUnavailable:
            await asyncio.sleep(PAUSE_S)  # The mirror is about to show why.
        except (ClientError, LockLost) as error:
            log.warning("%s: the work on its certificate was interrupted: %s", site.name, error)
            await asyncio.sleep(PAUSE_S)  # The next site would meet the same failure of the store.
        except Exception:
            log.exception("%s: internal error while obtaining a certificate", site.name)
            pause_s = MAX_SLEEP_S
        self._attempts -= 1
        self._wake.set()
        await asyncio.sleep(pause_s)
        self._active_sites.discard(site)
        self.reconsider([site.name])
