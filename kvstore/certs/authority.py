"""Creates keys and X.509 certificates in memory."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.certs.names import CertsError, Member, ip_address
from kvstore.shared.certs_layout import MEMBER_DNS_NAME

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
CLOCK_SKEW = timedelta(hours=1)
"""Certificates are backdated by this much, so that a host with a slow clock accepts them immediately."""


def new_key() -> Key:
    """Returns a new ECDSA P-256 key."""
    return ec.generate_private_key(ec.SECP256R1())


@dataclass(frozen=True)
class Identity:
    """The part of a certificate that a renewal preserves. Only members have alternative names."""

    subject: x509.Name
    alternative_names: tuple[x509.GeneralName, ...] = ()

    @classmethod
    def of_user(cls, user: str) -> Identity:
        return cls(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, user)]))

    @classmethod
    def of_member(cls, member: Member) -> Identity:
        """Returns an identity without a common name, so that a member's key can never authenticate as a user."""
        # Only members' certificates have MEMBER_DNS_NAME, so peers can tell them from users' certificates.
        hosts = dict.fromkeys([*member.hosts, "localhost", "127.0.0.1", "::1", MEMBER_DNS_NAME])
        return cls(
            x509.Name([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, member.name)]),
            tuple(x509.IPAddress(ip) if (ip := ip_address(host)) else x509.DNSName(host) for host in hosts),
        )

    @classmethod
    def of_certificate(cls, certificate: x509.Certificate) -> Identity:
        try:
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        except x509.ExtensionNotFound:
            return cls(certificate.subject)
        return cls(certificate.subject, tuple(names))


@dataclass(frozen=True)
class Authority:
    """A CA certificate and its key."""

    certificate: x509.Certificate
    key: Key
    issuers: tuple[x509.Certificate, ...] = ()  # of an intermediate CA, direct issuer first

    @property
    def intermediates(self) -> list[x509.Certificate]:
        """The CA certificates that a member or client presents after its own certificate, for peers that
        trust only the root."""
        return [ca for ca in (self.certificate, *self.issuers) if ca.issuer != ca.subject]

    @classmethod
    def create(cls, key: Key, valid_for: timedelta) -> Authority:
        """Returns a self-signed CA. Its name is unique, because OpenSSL tries only the first trusted CA of a name."""
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"kvstore CA {key_id[:8]}")])
        builder = _builder(name, key, datetime.now(UTC) + valid_for, is_ca=True).issuer_name(name)
        return cls(builder.sign(key, hashes.SHA256()), key)

    def issue(
        self,
        identity: Identity,
        key: Key | ec.EllipticCurvePublicKey,
        valid_for: timedelta,
        *,
        is_server: bool,
        start: datetime | None = None,
    ) -> x509.Certificate:
        """Returns a certificate that expires no later than the CA. Raises CertsError if the CA has expired."""
        now, ca_expiry = datetime.now(UTC), self.certificate.not_valid_after_utc
        if ca_expiry <= now:
            raise CertsError(
                f"the CA expired on {ca_expiry:%Y-%m-%d}: replace it with `kvctl certs rotate-ca start`"
            )
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if is_server else [])]
        builder = (
            _builder(identity.subject, key, min(now + valid_for, ca_expiry), is_ca=False, start=start)
            .issuer_name(self.certificate.subject)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(self._key_identifier(), critical=False)
        )
        if identity.alternative_names:
            names = x509.SubjectAlternativeName(identity.alternative_names)
            builder = builder.add_extension(names, critical=False)
        return builder.sign(self.key, hashes.SHA256())

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        try:  # a CA from another tool may have derived its identifier in another way
            identifier = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def has_issued(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Returns whether the CA has signed the certificate."""
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def label_of(certificate: x509.Certificate) -> str:
    """Returns the label that names a certificate's owner: clients/USER if the certificate has a common name,
    and otherwise members/NAME. Members identify certificates in the same way."""
    if users := certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME):
        return f"clients/{users[-1].value!s}"
    units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    return f"members/{units[-1].value!s}" if units else ""


def issuers_of(ca: x509.Certificate, candidates: Sequence[x509.Certificate]) -> tuple[x509.Certificate, ...]:
    """Returns the chain of issuers of `ca` among the candidates, starting with its direct issuer."""
    chain = [ca]
    while next_issuers := [
        candidate for candidate in candidates if candidate not in chain and has_issued(candidate, chain[-1])
    ]:
        chain += next_issuers
    return tuple(chain[1:])


def _builder(
    subject: x509.Name,
    key: Key | ec.EllipticCurvePublicKey,
    expiry: datetime,
    *,
    is_ca: bool,
    start: datetime | None = None,
) -> x509.CertificateBuilder:
    public_key = key.public_key() if isinstance(key, Key) else key
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start or datetime.now(UTC) - CLOCK_SKEW)
        .not_valid_after(expiry)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )
