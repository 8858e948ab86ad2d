"""Describes the certificates in an operator's, member or client directory."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from cryptography import x509

from kvstore.certs import files
from kvstore.certs.authority import Identity, has_issued
from kvstore.certs.directory import KINDS, Directory, Holder
from kvstore.certs.names import CertsError
from kvstore.shared.certs_layout import CA_CERT, MEMBER_DNS_NAME
from kvstore.shared.path_checks import exists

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
    """Returns the CAs, members and clients. An unreadable member or client directory does not hide the others."""
    trusted = directory.trusted()
    result = [
        Entry("ca", short_name(ca.subject), _expiry(ca), validity(ca, now), short_name(ca.issuer))
        for ca in trusted
    ]
    # The directory may itself be a member or client directory.
    top_level = [Holder(kind, directory.path) for kind in KINDS]
    for holder in [
        *(candidate for candidate in top_level if exists(candidate.certificate_path)),
        *directory.holders(),
    ]:
        try:
            result.append(_entry(holder, trusted, now))
        except (CertsError, OSError) as error:
            result.append(Entry(holder.kind, holder.path.name, "", f"unreadable: {error}", ""))
    return result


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
    hosts = tuple(name for name in names if name != MEMBER_DNS_NAME)
    return Entry(
        holder.kind,
        short_name(certificate.subject),
        _expiry(certificate),
        status,
        short_name(certificate.issuer),
        hosts,
    )


def validity(certificate: x509.Certificate, now: datetime) -> str:
    """Returns "ok", "expires soon", "expired" or "not valid yet"."""
    remaining = certificate.not_valid_after_utc - now
    if remaining <= timedelta(0):
        return "expired"
    if certificate.not_valid_before_utc > now:
        return "not valid yet"
    return "expires soon" if remaining < EXPIRES_SOON else "ok"


def _expiry(certificate: x509.Certificate) -> str:
    return f"{certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}"


def short_name(name: x509.Name) -> str:
    attributes = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME) or list(name)
    return str(attributes[-1].value) if attributes else ""
