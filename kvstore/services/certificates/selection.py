"""Selects the certificate for each TLS handshake by its server name (SNI).

A handshake only reads what is in memory. It never orders a certificate, and never waits for the store.
"""

import logging
import ssl
import textwrap
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from kvstore.services.certificates.context import server_context
from kvstore.services.certificates.records import (
    AUTHORITY_KEY,
    ROOT,
    Certificate,
    Preference,
    Records,
    Site,
    Stored,
    covering_names,
    decode,
    encode,
    supplied_key,
)
from kvstore.services.certificates.secret import Secret
from kvstore.shared.system.memory_files import as_path

WITHDRAWN_PREFIX = f"{ROOT}withdrawn/"
"""The prefix of withdrawn certificates in a proxy's saved state. The store has no such keys."""
RESUPPLY_MS = 3000
"""Milliseconds that another proxy gets to write its files to an emptied store before a replacement is ordered."""

log = logging.getLogger(__name__)


class ServedCertificates:
    """The certificates that a proxy serves: those in the store, and those in its own files.

    A certificate is kept until it expires or is replaced, even if it disappears from the store. Sites therefore keep
    working if the store is emptied or restored from an old backup. Records.candidates() defines which one is served."""

    def __init__(
        self,
        secret: Secret,
        authority: str = "",
        clock_ms: Callable[[], int] = lambda: time.time_ns() // 10**6,
    ) -> None:
        """`authority` is the name of this proxy's CA. A proxy without one prefers the CA that the store names."""
        self.records = Records(authority=authority)
        """The certificates without revisions. The inner dictionaries of `issued` are replaced, and never modified."""
        self.lost: set[Site] = set()
        """The sites whose certificate is missing or outdated in the store."""
        self._secret, self._secret_id = secret, secret.id
        self._authority = authority
        self._clock_ms = clock_ms
        self._stored = Records()
        self._withdrawn_ms = 0  # when a certificate was last withdrawn
        self._contexts: dict[Certificate, ssl.SSLContext | None] = {}  # None if it cannot be loaded
        self._placeholders: dict[str, ssl.SSLContext | None] = {}
        # The keys of dump() that have changed, with None for a removed key. Tracking begins with snapshot().
        self._unsaved: dict[str, Certificate | None] | None = None

    def update(self, stored: Records, names: Iterable[str] | None = None) -> bool:
        """Takes the records of these names, or of all names, from the store. Returns whether a certificate or the
        preferred CA has changed."""
        held, self._stored = self.records, stored
        if names is None:
            names = {*held.issued, *held.supplied, *held.withdrawn, *stored.issued, *stored.supplied}
            self._placeholders.clear()
        authority = self._authority or stored.authority or held.authority
        has_changed, held.authority = authority != held.authority, authority
        for name in names:
            before = _by_key(held, name)
            self._update_issued(name)
            self._update_supplied(name)
            self._placeholders.pop(name, None)
            if _by_key(held, name) != before:
                has_changed = True
                self._unload(before.values())
                if self._unsaved is not None:
                    self._unsaved |= dict.fromkeys(before) | _by_key(held, name)
        return has_changed

    def set_files(self, files: Mapping[str, Certificate]) -> None:
        """Sets the certificates in this proxy's files, by host name."""
        before, self.records.files = self.records.files, dict(files)
        for name, certificate in before.items():
            self._withdraw(name, certificate, files.get(name))
            if self._unsaved is not None:
                self._unsaved |= _by_key(self.records, name)
        self._unload(before.values())

    def order_not_before_ms(self, host: str) -> int:
        """Returns the time before which a host needs no order despite what the store contains, or 0."""
        held, now_ms = self.records, self._clock_ms()
        times = [found.successor_ms for found in held.supplied_for(host) if found.is_valid(now_ms)]
        if (site := Site(host, self._authority)) in self.lost:
            times.append(held.certificate(site).record.successor_ms)
        if self._withdrawn_ms and any(name in held.withdrawn for name in covering_names(host)):
            times.append(self._withdrawn_ms + RESUPPLY_MS)
        return max(times, default=0)

    def lost_certificate(self, site: Site) -> Certificate | None:
        """Returns the certificate that the store lacks for a site, if any."""
        return self.records.certificate(site).record if site in self.lost else None

    def snapshot(self) -> Records:
        """Returns a shallow copy of the records, which another thread may pass to dump()."""
        held, self._unsaved = self.records, {}
        return replace(
            held, supplied=held.supplied.copy(), issued=held.issued.copy(), withdrawn=held.withdrawn.copy()
        )

    def take_patch(self) -> dict[str, str | None]:
        """Returns the changes to the result of dump() since the last snapshot or patch. None removes a key."""
        unsaved, self._unsaved = self._unsaved or {}, {}
        patch = {key: None if found is None else encode(found).decode() for key, found in unsaved.items()}
        return patch | dump(Records(authority=self.records.authority))

    def restore(self, dumped: Mapping[str, str]) -> None:
        """Loads the result of dump(). Raises ValueError."""
        records = Records()
        for key, value in dumped.items():
            if not key.startswith(WITHDRAWN_PREFIX):
                records.put(key.encode(), value.encode(), 0)
            elif (certificate := decode(Certificate, value.encode())).secret_id == self._secret_id:
                self.records.withdrawn[key.removeprefix(WITHDRAWN_PREFIX)] = certificate
        self.update(records)

    def for_host(self, host: str) -> ssl.SSLContext | None:
        """Returns the context with the best certificate for a normalized host name, or None if there is none."""
        for _, certificate in self.records.candidates(host, self._clock_ms()):
            if certificate not in self._contexts:
                self._contexts[certificate] = self._load(host, certificate)
            if (context := self._contexts[certificate]) is not None:
                return context
        return None

    def listening_context(self) -> ssl.SSLContext:
        """Returns the context for a server socket. A handshake for a name without a certificate fails, unless the name
        has a placeholder."""

        def select(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> int | None:
            host = (name or "").lower().removesuffix(".")
            if (selected := self.for_host(host) or self._placeholder(host)) is None:
                return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
            connection.context = selected
            return None

        context = server_context()
        context.sni_callback = select
        return context

    def _placeholder(self, host: str) -> ssl.SSLContext | None:
        """Returns the self-signed certificate of a host's order. A CA that a CDN has redirected to HTTPS accepts any
        certificate, but needs one."""
        for order, _ in self._stored.orders.get(host, {}).values():
            if order.key and order.placeholder and host not in self._placeholders:
                self._placeholders[host] = self._load(host, Certificate(order.placeholder, order.key))
        return self._placeholders.get(host)

    def _update_issued(self, name: str) -> None:
        kept = {}
        for authority in {**self.records.issued.get(name, {}), **self._stored.issued.get(name, {})}:
            site = Site(name, authority)
            held, stored = self.records.certificate(site).record, self._stored.certificate(site).record
            is_readable = bool(stored.chain) and stored.secret_id == self._secret_id
            # The proxies' clocks and the CA's must agree, so that one wrong clock cannot undo a renewal.
            is_newer = held.obtained_ms > stored.obtained_ms and held.not_before_ms >= stored.not_before_ms
            is_usable = self._clock_ms() < held.not_after_ms and self._contexts.get(held, True) is not None
            self.lost.discard(site)
            if is_usable and (is_newer or not is_readable):
                kept[authority] = Stored(held, 0)
                if is_readable or not stored.chain:  # A certificate with another secret is never overwritten.
                    self.lost.add(site)
            elif is_readable:
                kept[authority] = Stored(stored, 0)
        if kept:
            self.records.issued[name] = kept
        else:
            self.records.issued.pop(name, None)

    def _update_supplied(self, name: str) -> None:
        held, stored, current = self.records, self._stored.supplied.get(name), None
        before = held.supplied.pop(name, None)
        if stored is not None and stored.record.secret_id == self._secret_id:
            current = stored.record
            held.supplied[name] = Stored(current, 0)
        if before is not None:
            self._withdraw(name, before.record, current)
        if name in held.withdrawn and not self._is_still_needed(held.withdrawn[name], current):
            del held.withdrawn[name]

    def _withdraw(self, name: str, old: Certificate, new: Certificate | None) -> None:
        if self._is_still_needed(old, new):
            self.records.withdrawn[name], self._withdrawn_ms = old, self._clock_ms()

    def _is_still_needed(self, old: Certificate, new: Certificate | None) -> bool:
        now_ms = self._clock_ms()
        return old.is_valid(now_ms) and not (new and new.is_valid(now_ms))

    def _unload(self, certificates: Iterable[Certificate]) -> None:
        for certificate in certificates:
            self._contexts.pop(certificate, None)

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


def dump(records: Records) -> dict[str, str]:
    """Returns the certificates and the preferred CA in the form of the store's keys and values."""
    dumped = {AUTHORITY_KEY.decode(): encode(Preference(records.authority)).decode()}
    for name in {*records.issued, *records.supplied, *records.withdrawn}:
        dumped |= {key: encode(certificate).decode() for key, certificate in _by_key(records, name).items()}
    return dumped


def _by_key(records: Records, name: str) -> dict[str, Certificate]:
    found = {
        Site(name, authority).key("issued").decode(): stored.record
        for authority, stored in records.issued.get(name, {}).items()
    }
    if name in records.supplied:
        found[supplied_key(name).decode()] = records.supplied[name].record
    if name in records.withdrawn:
        found[WITHDRAWN_PREFIX + name] = records.withdrawn[name]
    return found
