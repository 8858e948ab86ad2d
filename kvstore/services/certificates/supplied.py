"""Reads the certificates that a user supplies in files, and shares them with the other proxies."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from functools import partial

from kvstore.client import Client, ClientError, Compare, Op
from kvstore.services.certificates.context import server_context
from kvstore.services.certificates.feed import Mirror
from kvstore.services.certificates.records import Certificate, Stored, encode, supplied_key
from kvstore.services.certificates.secret import Secret
from kvstore.transport.tls.contexts import load_pair
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.reloaded import ReloadableValue

POLL_S = 1.0

log = logging.getLogger(__name__)


class SuppliedCertificates:
    """The certificates in a proxy's files. If proxies supply different certificates for a name, the newest wins."""

    def __init__(self, pairs: Sequence[tuple[str, str]], secret: Secret) -> None:
        """Reads each pair of a certificate file and a key file. Raises TlsError."""
        self._files = [
            ReloadableValue(pair, partial(_read, *pair, secret), TlsError, _log_reload) for pair in pairs
        ]
        self.by_name = self._current()

    async def run(self, client: Client, mirror: Mirror, on_change: Callable[[], None]) -> None:
        """Reloads changed files and writes their certificates to the store, until it is canceled."""
        last_error = ""
        while self._files:
            if (current := self._current()) != self.by_name:
                self.by_name = current
                on_change()
            try:
                await self._publish(client, mirror)
                last_error = ""
            except ClientError as error:
                if str(error) != last_error:
                    log.warning("cannot share the supplied certificates with other proxies: %s", error)
                last_error = str(error)
            await asyncio.sleep(POLL_S)

    def _current(self) -> dict[str, Certificate]:
        loaded = sorted((file.current() for file in self._files), key=lambda pair: pair[1].recency)
        return {name: certificate for names, certificate in loaded for name in names}

    async def _publish(self, client: Client, mirror: Mirror) -> None:
        for name, certificate in self.by_name.items():
            stored_certificate, revision = mirror.records.supplied.get(name) or Stored(Certificate(), 0)
            is_newer = (
                certificate.chain != stored_certificate.chain
                and certificate.recency > stored_certificate.recency
            )
            if is_newer and mirror.listed.is_set() and mirror.accepts(certificate.secret_id):
                key = supplied_key(name)
                await client.txn([Compare.mod_revision(key) == revision], [Op.put(key, encode(certificate))])


def _read(cert_file: str, key_file: str, secret: Secret) -> tuple[list[str], Certificate]:
    """Returns the host names of a certificate, and its record. Raises TlsError."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from kvstore.services.certificates import keys

    load_pair(server_context(), cert_file, key_file)  # only validates; its errors name the file and the cause
    try:
        with open(cert_file, "rb") as chain, open(key_file, "rb") as key:
            modified_ms = os.fstat(chain.fileno()).st_mtime_ns // 10**6
            private_key = load_pem_private_key(key.read(), None)
            names, certificate = keys.describe(chain.read(), private_key, secret, modified_ms)
    except (OSError, ValueError) as error:
        raise TlsError(f"cannot load certificate {cert_file} with key {key_file}: {error}") from None
    if not names:
        raise TlsError(f"{cert_file} has no host name among its subject alternative names")
    if certificate.not_after_ms < time.time() * 1000:
        log.warning("the certificate in %s has expired", cert_file)
    return names, certificate


def _log_reload(changed: list[str], problem: str) -> None:
    if problem:
        log.error("%s; continuing with the old certificate", problem)
    else:
        log.info("reloaded %s", changed[0])
