"""Combines the components that give one proxy its certificates."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from kvstore.client import Client
from kvstore.services.certificates.feed import CertificateFeed, Mirror
from kvstore.services.certificates.issuer import Issuer, wall_clock_ms
from kvstore.services.certificates.records import ROOT, Records, authority_name, is_certifiable
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.selection import ServedCertificates
from kvstore.services.certificates.status import Status, status_of
from kvstore.services.certificates.supplied import SuppliedCertificates
from kvstore.services.certificates.worker_process import AuthoritySettings, WorkerProcess
from kvstore.shared.routes import RouteTable

WRONG_SECRET = (
    "the private keys in the store are encrypted with another secret: give this proxy the --secret-file of the other "
    f"proxies, or, if that file is lost, run `kvctl del --prefix {ROOT}` to obtain new certificates"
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
    ) -> None:
        """`pairs` are the files of supplied certificates and their keys. Without an `authority`, the proxy orders
        nothing, but still answers the challenges of other proxies. `on_change` is called when the served certificates
        have changed. Raises TlsError."""
        self.mirror = Mirror()
        self.served = ServedCertificates(secret)
        self._on_change = on_change
        self.has_wrong_secret = False
        self.is_listening = asyncio.Event()
        """Set by the proxy when it can answer challenges. Nothing is ordered before then."""
        self._secret = secret
        self._supplied = SuppliedCertificates(pairs, secret)
        self._routes = RouteTable()
        self._worker = None if authority is None else WorkerProcess(authority, secret)
        self._issuer = None
        if authority is not None and self._worker is not None:
            name = authority_name(authority.directory_url)
            self._issuer = Issuer(self.mirror, self._worker, name, secret.id, self._is_supplied)
        self.mirror.listeners.append(self.refresh)

    def set_routes(self, routes: RouteTable) -> None:
        """Takes the hosts that need certificates from the routes."""
        if routes is not self._routes:
            self._routes = routes
            if self._issuer is not None:
                self._issuer.set_hosts(routes.hosts)

    async def run(self, client: Client) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(CertificateFeed(client, self.mirror).run(), name="certificates")
            group.create_task(
                self._supplied.run(client, self.mirror, self.refresh), name="supplied certificates"
            )
            if self._issuer is not None and self._worker is not None:
                await self.is_listening.wait()
                group.create_task(self._worker.run(), name="ACME worker")
                group.create_task(self._issuer.run(client), name="issuer")

    def refresh(self) -> None:
        """Updates the served certificates from the store's records and the supplied files."""
        store_records = self.mirror.records if self.mirror.listed.is_set() else None
        if self.served.update(store_records, self._supplied.by_name):
            self._on_change()
        had_wrong_secret = self.has_wrong_secret
        self.has_wrong_secret = not self.mirror.accepts(self._secret.id)
        if self.has_wrong_secret and not had_wrong_secret:
            log.error(WRONG_SECRET)

    def statuses(self, routes: RouteTable) -> dict[str, Status]:
        """Returns the status of the certificate that this proxy serves for each routed host."""
        served_records, now_ms = self.served.records, wall_clock_ms()
        records = Records(served_records.supplied, served_records.issued, self.mirror.records.orders)
        return {host: status_of(records, host, now_ms) for host in routes.hosts if is_certifiable(host)}

    def _is_supplied(self, host: str) -> bool:
        now_ms = wall_clock_ms()
        status = status_of(self.served.records, host, now_ms)
        return status.source == "supplied" and now_ms < status.not_after_ms
