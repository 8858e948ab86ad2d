"""Reloads certificates: checks the files before every handshake, and reads them again when one has changed.

etcd reads certificate, key and revocation list at each handshake, and the CA once; here a changed CA is reloaded too.
The check is one stat() for each file. It may block, so it runs on the thread that does the handshakes. If changed files
cannot be used, the old certificates stay in use, and each error is logged once.
"""

import threading
import time
from collections.abc import Mapping, Sequence
from typing import Protocol

from kvstore import log
from kvstore.transport.tls.contexts import TlsMaterial, load
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.expiry import Expiry, ExpiryLog
from kvstore.transport.tls.reloaded import ReloadableValue
from kvstore.transport.tls.settings import TlsSettings
lazy from kvstore.transport.tls import self_signed


class Url(Protocol):
    @property
    def scheme(self) -> str: ...

    @property
    def host(self) -> str: ...


def open_side(settings: TlsSettings, data_dir: str, urls: Sequence[Url]) -> CertificateReloader | None:
    """Loads the TLS files of one side (client or peer) at startup, or returns None if that side's flags do not enable
    TLS. `urls` are the listen URLs. With --auto-tls, the certificate is created first. This blocks, and raises
    TlsError."""
    if settings.auto:
        settings = self_signed.with_certificate(
            settings, data_dir, [url.host for url in urls if url.scheme != "unixs"]
        )
    if settings.is_empty:
        return None
    flag = "--client-cert-auth" if settings.side == "client" else "--peer-client-cert-auth"
    for url in urls:
        if url.scheme != "http":
            continue
        if settings.has_certificate:
            log.warn("scheme is HTTP while key and cert files are present; ignoring them", url=str(url))
        if settings.client_cert_auth:
            log.warn(f"scheme is HTTP while {flag} is enabled; ignoring it for this URL", url=str(url))
    reloader = CertificateReloader(settings)
    reloader.check_expiry()
    return reloader


class CertificateReloader:
    """Holds the current TLS contexts of one side (client or peer), and reloads them. This class is thread-safe."""

    def __init__(self, settings: TlsSettings) -> None:
        """Reads all files. Raises TlsError."""
        self.settings = settings
        self.revocations: Mapping[str, int] = {}  # from the cluster; see TlsAcceptor.revoke()
        self._lock = threading.Lock()
        self._files = ReloadableValue(settings.files, lambda: load(settings), TlsError, self._log_reload)
        self._expiry_log = ExpiryLog(is_self_signed=settings.self_signed)

    def current(self) -> TlsMaterial:
        """Returns the current material, or the last valid one. This blocks, usually for microseconds."""
        with self._lock:
            return self._files.current()

    def check_expiry(self) -> None:
        """Reloads changed files, and logs the certificates that have expired or will soon. This blocks."""
        with self._lock:
            self._expiry_log.check(self._files.current().expiries, time.time())

    @property
    def expiries(self) -> tuple[Expiry, ...]:
        """The expiry dates of the certificates in use, as of the last check."""
        return self._files.last.expiries

    @property
    def problem(self) -> str:
        """Why changed files are not in use, as of the last check, or ""."""
        return self._files.problem

    @property
    def revoked(self) -> frozenset[int]:
        """The revoked serial numbers, as of the last check."""
        return self._files.last.revoked

    def _log_reload(self, changed: list[str], problem: str) -> None:
        if problem:
            text = "cannot use the changed TLS files; keeping the previous certificates"
            log.error(text, side=self.settings.side, changed=changed, error=problem)
        else:
            log.info("reloaded TLS certificates", side=self.settings.side, changed=changed)
