"""Keeps the expiry dates of a member's certificates current. Handshakes also reload changed files, but connections last
for weeks, so without this check a renewed certificate could go unnoticed."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvstore import log

if TYPE_CHECKING:  # a member without TLS does not import these modules
    from concurrent.futures import Future

    from kvstore.transport.tls.acceptor import TlsAcceptor
    from kvstore.transport.tls.expiry import Expiry

INTERVAL_S: Final = 5.0
"""The seconds between checks, which is less than a usual scrape interval. A check costs one stat() per file."""


class CertificateCheck:
    """Checks the client and the peer certificate files, each on the thread that does their TLS handshakes."""

    def __init__(self, acceptors: Sequence[TlsAcceptor]) -> None:
        self._acceptors = acceptors
        self._running_checks: list[Future[None]] = []
        self._due = 0.0

    def expiries(self) -> list[Expiry]:
        return [expiry for acceptor in self._acceptors for expiry in acceptor.reloader.expiries]

    def tick(self, now: float) -> None:
        if now >= self._due and all(check.done() for check in self._running_checks):
            self._due = now + INTERVAL_S
            self._running_checks = [
                acceptor.pool.submit(log.contained, acceptor.reloader.check_expiry)
                for acceptor in self._acceptors
            ]
