"""Combines the components that give one proxy its certificates."""

import asyncio
import logging
from collections.abc import Callable, Sequence, Set
from dataclasses import replace

from kvstore.catalog.routes import RouteTable
from kvstore.client import Client
from kvstore.services.certificates.feed import CertificateFeed, Mirror
from kvstore.services.certificates.issuer import Issuer, wall_clock_ms
from kvstore.services.certificates.plain_hosts import PlainHosts
from kvstore.services.certificates.records import authority_name, is_certifiable
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.selection import ServedCertificates
from kvstore.services.certificates.status import Status, status_of
from kvstore.services.certificates.supplied import SuppliedCertificates
from kvstore.services.certificates.worker_process import AuthoritySettings, WorkerProcess
from kvstore.services.certificates.write_back import WriteBack

WRONG_SECRET = (
    "the private keys in the store are encrypted with another secret: give this proxy the --secret-file of the other "
    "proxies, or, if that file is lost, stop the proxies and run `kvctl services renew --lost-secret`"
)

log = logging.getLogger(__name__)


class CertificateManager:
    """Serves, shares and obtains certificates. run() continues until it is canceled."""

    def __init__(
        self,
        secret: Secret,
        pairs: Sequence[tuple[str, str]],
        authority: AuthoritySettings | None,
        on_change: Callable[[], None],
        plain_hosts: PlainHosts,
    ) -> None:
        """`pairs` are the files of supplied certificates and their keys. Without an `authority`, the proxy orders
        nothing, but still answers the challenges of other proxies. `on_change` is called when the served certificates
        have changed. Raises TlsError."""
        self.mirror = Mirror()
        self.mirror.name_listeners.append(self._records_changed)
        name = authority_name(authority.directory_url) if authority else ""
        self.served = ServedCertificates(secret, name)
        self.plain_hosts = plain_hosts
        self._write_back = WriteBack(self.mirror, self.served, secret.id, name)
        self._on_change = on_change
        self.has_wrong_secret = False
        self.is_listening = asyncio.Event()
        """Set by the proxy when it can answer challenges. Nothing is ordered before then."""
        self._secret = secret
        self._supplied = SuppliedCertificates(pairs, secret)
        self.served.set_files(self._supplied.by_name)
        self._worker = None if authority is None else WorkerProcess(authority, secret)
        self._issuer = None
        if authority is not None and self._worker is not None:
            self._issuer = Issuer(self.mirror, self._worker, name, secret.id, self.served.order_not_before_ms)

    def hosts_changed(self) -> None:
        """Takes the hosts that need certificates from `plain_hosts`."""
        added, removed = self.plain_hosts.take_changes()
        if self._issuer is not None:
            self._issuer.update_hosts(added, removed)

    @property
    def file_problem(self) -> str:
        """Why changed certificate files are not in use, or ""."""
        return self._supplied.problem

    async def run(self, client: Client) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(CertificateFeed(client, self.mirror).run(), name="certificates")
            group.create_task(
                self._supplied.run(client, self.mirror, self._files_changed), name="supplied certificates"
            )
            await self.is_listening.wait()
            group.create_task(self._write_back.run(client), name="lost certificates")
            if self._issuer is not None and self._worker is not None:
                group.create_task(self._worker.run(), name="ACME worker")
                group.create_task(self._issuer.run(client), name="issuer")

    def statuses(self, routes: RouteTable) -> dict[str, Status]:
        """Returns the status of the certificate that this proxy serves for each routed host that needs one."""
        stored, now_ms = self.mirror.records, wall_clock_ms()
        records = replace(
            self.served.records, orders=stored.orders, accounts=stored.accounts, locks=stored.locks
        )
        hosts = (host for host in routes.hosts if is_certifiable(host) and host not in self.plain_hosts)
        return {host: status_of(records, host, now_ms) for host in hosts}

    def _records_changed(self, names: Set[str] | None) -> None:
        if self.served.update(self.mirror.records, names):
            self._on_change()
        self._reconsider(None if names is None or any(name.startswith("*") for name in names) else names)
        had_wrong_secret = self.has_wrong_secret
        self.has_wrong_secret = not self.mirror.accepts(self._secret.id)
        if self.has_wrong_secret and not had_wrong_secret:
            log.error(WRONG_SECRET)

    def _files_changed(self) -> None:
        self.served.set_files(self._supplied.by_name)
        self._on_change()
        self._reconsider(None)

    def _reconsider(self, names: Set[str] | None) -> None:
        """Tells the issuer that order_not_before_ms() may have changed for these hosts, or for all hosts."""
        if self._issuer is not None:
            self._issuer.reconsider(names)
