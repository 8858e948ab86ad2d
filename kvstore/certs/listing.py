"""Describes the certificates in an operator's, member or client directory."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from cryptography import x509

from kvstore.certs import files
from kvstore.certs.authority import Identity, has_issued
from kvstore.certs.directory import KINDS, Directory, Holder
from kvstore.certs.names import CertsError
from kvstore.shared.certs_layout import CA_CERT, MEMBER_MARKER

EXPIRES_SOON = timedelta(days=30)


@dataclass(frozen=True)
class Entry:
    """One certificate. `status` is "ok", or says what needs attention."""

    kind: str
    name: str
    expires: str
    status: str
    issuer: str
    hosts: tuple[str, ...] = ()

    def has_expired(self, now: datetime) -> bool:
        return bool(self.expires) and datetime.fromisoformat(self.expires) <= now


def entries(directory: Directory, now: datetime) -> list[Entry]:
    """Returns the CAs, members and clients. A damaged member or client directory does not hide the others."""
    trusted = directory.trusted()
    found = [
        Entry("ca", short_name(ca.subject), _expiry(ca), validity(ca, now), short_name(ca.issuer))
        for ca in trusted
    ]
    own = [Holder(kind, directory.path) for kind in KINDS]
    for holder in [*(each for each in own if each.certificate_path.exists()), *directory.holders()]:
        try:
            found.append(_entry(holder, trusted, now))
        except (CertsError, OSError) as error:
            found.append(Entry(holder.kind, holder.path.name, "", f"unreadable: {error}", ""))
    return found


def _entry(holder: Holder, trusted: list[x509.Certificate], now: datetime) -> Entry:
    certificate = holder.certificate()
    status = validity(certificate, now)
    if not any(has_issued(ca, certificate) for ca in trusted):
        status = "unknown CA"
    elif files.read_key(holder.key_path).public_key() != certificate.public_key():
        status = "key does not match"
    elif files.read_certificates(holder.path / CA_CERT) != trusted:
        status = f"outdated {CA_CERT}"
    names = (str(name.value) for name in Identity.of_certificate(certificate).alternative_names)
    hosts = tuple(name for name in names if name != MEMBER_MARKER)
    return Entry(
        holder.kind,
        short_name(certificate.subject),
        _expiry(certificate),
        status,
        short_name(certificate.issuer),
        hosts,
    )


def validity(certificate: x509.Certificate, now: datetime) -> str:
    left = certificate.not_valid_after_utc - now
    if left <= timedelta(0):
        return "expired"
    if certificate.not_valid_before_utc > now:
        return "not valid yet"
    return "expires soon" if left < EXPIRES_SOON else "ok"


def _expiry(certificate: x509.Certificate) -> str:
    return f"{certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}"


def short_name(name: x509.Name) -> str:
    attributes = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME) or list(name)
    return str(attributes[-1].value) if attributes else ""
