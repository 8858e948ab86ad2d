"""Selects the certificate for each TLS handshake by its server name (SNI).

A handshake only reads what is in memory. It never orders a certificate, and never waits for the store.
"""

from __future__ import annotations

import logging
import ssl
import textwrap
import time
from collections.abc import Iterator, Mapping

from kvstore.services.certificates.context import server_context
from kvstore.services.certificates.records import (
    Certificate,
    Records,
    Site,
    Stored,
    encode,
    supplied_key,
)
from kvstore.services.certificates.secret import Secret
from kvstore.shared.system.memory_files import as_path

log = logging.getLogger(__name__)


class ServedCertificates:
    """The certificates that a proxy serves: those in the store, and those in its own files.

    An issued certificate is kept until it expires or is replaced, even if it disappears from the store. Sites therefore
    keep working if the store is emptied or restored from an old backup."""

    def __init__(self, secret: Secret) -> None:
        self.records = Records()
        """Only `supplied` and `issued` are used, without revisions."""
        self._secret = secret
        self._contexts: dict[Certificate, ssl.SSLContext | None] = {}  # None if it cannot be loaded

    def update(self, stored: Records | None, files: Mapping[str, Certificate]) -> bool:
        """Updates the served certificates, and returns whether they have changed.

        `stored` is the store's records, or None while they are unknown. `files` maps host names to the certificates in
        this proxy's files.
        """
        before, now_ms, secret_id = self.records, time.time_ns() // 10**6, self._secret.id
        after, stored = Records(), stored or before
        # Certificates that were served so far are kept until they expire. Certificates in the store are kept even after
        # they expire.
        for records, min_not_after_ms in ((before, now_ms), (stored, 1)):
            for name, by_authority in records.issued.items():
                for authority, (certificate, _) in by_authority.items():
                    if certificate.secret_id == secret_id and certificate.not_after_ms >= min_not_after_ms:
                        best_so_far = after.certificate(Site(name, authority)).record
                        if certificate.recency >= best_so_far.recency:
                            after.issued.setdefault(name, {})[authority] = Stored(certificate, 0)
        supplied = [*((name, entry.record) for name, entry in stored.supplied.items()), *files.items()]
        for name, certificate in sorted(supplied, key=lambda entry: entry[1].recency):
            if certificate.secret_id == secret_id:
                after.supplied[name] = Stored(certificate, 0)
        if after == before:
            return False
        self.records = after
        certificates_in_use = {certificate for _, certificate in self._by_key()}
        self._contexts = {
            certificate: context
            for certificate, context in self._contexts.items()
            if certificate in certificates_in_use
        }
        return True

    def dump(self) -> dict[str, str]:
        """Returns the certificates in the form of the store's keys and values."""
        return {key.decode(): encode(certificate).decode() for key, certificate in self._by_key()}

    def restore(self, dumped: Mapping[str, str]) -> None:
        """Loads the result of dump(). Raises ValueError."""
        records = Records()
        for key, value in dumped.items():
            records.put(key.encode(), value.encode(), 0)
        self.update(records, {})

    def for_host(self, host: str) -> ssl.SSLContext | None:
        """Returns the context with the best certificate for a normalized host name, or None if there is none."""
        for _, certificate in self.records.candidates(host, time.time_ns() // 10**6):
            if certificate not in self._contexts:
                self._contexts[certificate] = self._load(host, certificate)
            if (context := self._contexts[certificate]) is not None:
                return context
        return None

    def listening_context(self) -> ssl.SSLContext:
        """Returns the context for a server socket. A handshake for a name without a certificate fails."""

        def select(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> int | None:
            if (selected := self.for_host((name or "").lower().removesuffix("."))) is None:
                return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
            connection.context = selected
            return None

        context = server_context()
        context.sni_callback = select
        return context

    def _by_key(self) -> Iterator[tuple[bytes, Certificate]]:
        for name, (certificate, _) in self.records.supplied.items():
            yield supplied_key(name), certificate
        for name, by_authority in self.records.issued.items():
            for authority, (certificate, _) in by_authority.items():
                yield Site(name, authority).key("issued"), certificate

    def _load(self, host: str, certificate: Certificate) -> ssl.SSLContext | None:
        label = "ENCRYPTED PRIVATE KEY"
        key = f"-----BEGIN {label}-----\n{textwrap.fill(certificate.key, 64)}\n-----END {label}-----\n"
        context = server_context()
        try:
            with as_path((certificate.chain + key).encode(errors="replace")) as path:
                context.load_cert_chain(path, password=self._secret.password)
        except ssl.SSLError as error:
            log.error("a certificate of %s cannot be used: %s", host, error.reason or "it is malformed")
            return None
        return context
