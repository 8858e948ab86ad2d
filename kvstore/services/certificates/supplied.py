"""Reads the certificates that a user supplies in files, and shares them with the other proxies."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvstore.client import Client, ClientError, Compare, Op
from kvstore.services.certificates.context import server_context
from kvstore.services.certificates.feed import Mirror
from kvstore.services.certificates.records import Certificate, Stored, encode, supplied_key
from kvstore.services.certificates.secret import Secret
from kvstore.transport.tls.contexts import load_pair
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.reloaded import ReloadableValue
lazy from kvstore.services.certificates import keys

POLL_S = 1.0

log = logging.getLogger(__name__)


class Offer:
    """Decides when the certificate that a proxy has loaded for a name overwrites the one in the store.

    A valid certificate is written once after it is loaded. Afterward, it only overwrites a certificate of lower rank,
    so proxies with different files do not take turns."""

    def __init__(self, certificate: Certificate) -> None:
        self.certificate = certificate
        self._shared: Certificate | None = None  # the record, once the store has had it
        self._overwritten: set[str] = set()  # chains

    def replacement(self, stored: Certificate, now_ms: int) -> Certificate | None:
        """Returns the record to write in place of `stored`, or None."""
        if stored.chain == self.certificate.chain:
            self._shared = replace(self.certificate, obtained_ms=stored.obtained_ms)
            return None
        if stored.chain and not self.certificate.is_valid(now_ms):
            return None
        if self._shared is None:
            return replace(self.certificate, obtained_ms=max(now_ms, stored.obtained_ms + 1))
        if not stored.chain:
            return self._shared
        # A proxy of release 0.2 insists on the more recent certificate, and a wrong clock changes the ranks.
        is_contested = stored.chain in self._overwritten and stored.recency >= self._shared.recency
        return (
            self._shared if _rank(self._shared, now_ms) > _rank(stored, now_ms) and not is_contested else None
        )

    def written(self, record: Certificate, overwritten: Certificate) -> None:
        """Notes that the result of replacement() is in the store."""
        if self._shared is not None:
            self._overwritten.add(overwritten.chain)
        self._shared = record


def _rank(certificate: Certificate, now_ms: int) -> tuple[bool, bool, int]:
    """Returns a sort key that prefers the valid certificate that was loaded last, unless it is about to expire."""
    is_fresh = now_ms < certificate.successor_ms
    return (
        certificate.is_valid(now_ms),
        is_fresh,
        certificate.obtained_ms if is_fresh else certificate.not_after_ms,
    )


class SuppliedCertificates:
    """The certificates in a proxy's files."""

    def __init__(self, pairs: Sequence[tuple[str, str]], secret: Secret) -> None:
        """Reads each pair of a certificate file and a key file. Raises TlsError."""
        self._files = [
            ReloadableValue(pair, partial(_read, *pair, secret), TlsError, _log_reload) for pair in pairs
        ]
        self.by_name = self._current()
        self._offers: dict[str, Offer] = {}

    @property
    def problem(self) -> str:
        """Why changed files are not in use, or ""."""
        problems = (file.problem for file in self._files if file.problem)
        return next(
            (f"{problem}; the old certificate is served until you correct the files" for problem in problems),
            "",
        )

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
        now_ms = time.time_ns() // 10**6
        loaded = [file.current() for file in self._files]
        loaded.sort(key=lambda pair: (pair[1].is_valid(now_ms), pair[1].recency))
        return {name: certificate for names, certificate in loaded for name in names}

    async def _publish(self, client: Client, mirror: Mirror) -> None:
        for name, certificate in self.by_name.items():
            if not mirror.listed.is_set() or not mirror.accepts(certificate.secret_id):
                return
            if name not in self._offers or self._offers[name].certificate != certificate:
                self._offers[name] = Offer(certificate)
            stored, revision = mirror.records.supplied.get(name) or Stored(Certificate(), 0)
            if (record := self._offers[name].replacement(stored, time.time_ns() // 10**6)) is not None:
                key = supplied_key(name)
                result = await client.txn(
                    [Compare.mod_revision(key) == revision], [Op.put(key, encode(record))]
                )
                if result.succeeded:
                    self._offers[name].written(record, stored)


def _read(cert_file: str, key_file: str, secret: Secret) -> tuple[list[str], Certificate]:
    """Returns the host names of a certificate, and its record. Raises TlsError."""
    load_pair(server_context(), cert_file, key_file)  # only validates; its errors name the file and the cause
    try:
        with open(cert_file, "rb") as chain, open(key_file, "rb") as key:
            private_key = load_pem_private_key(key.read(), None)
            names, certificate = keys.describe(chain.read(), private_key, secret, time.time_ns() // 10**6)
    except (OSError, ValueError) as error:
        raise TlsError(f"cannot load certificate {cert_file} with key {key_file}: {error}") from None
    if not names:
        raise TlsError(f"{cert_file} has no host name among its subject alternative names")
    if certificate.not_after_ms < time.time() * 1000:
        log.warning("the certificate in %s has expired", cert_file)
    elif certificate.not_before_ms > time.time() * 1000:
        log.warning("the certificate in %s is not valid yet", cert_file)
    return names, certificate


def _log_reload(changed: list[str], problem: str) -> None:
    if problem:
        log.error("%s; continuing with the old certificate", problem)
    else:
        log.info("reloaded %s", changed[0])
