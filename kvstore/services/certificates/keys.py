"""Creates, encrypts and decrypts private keys, and reads certificates.

This module imports `cryptography`, which a proxy loads only if it has supplied certificates. OpenSSL reads the
encrypted keys itself, so serving certificates does not need `cryptography` (selection.py).
"""

import base64
import contextlib
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

from kvstore.services.certificates.records import Certificate
from kvstore.services.certificates.secret import Secret


def new_key(secret: Secret) -> str:
    """Returns a new encrypted P-256 key."""
    return encrypt(ec.generate_private_key(ec.SECP256R1()), secret)


def encrypt(key: PrivateKeyTypes, secret: Secret) -> str:
    encryption = serialization.BestAvailableEncryption(secret.password.encode())
    encrypted = key.private_bytes(serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, encryption)
    return base64.b64encode(encrypted).decode()


def decrypt(encrypted: str, secret: Secret) -> ec.EllipticCurvePrivateKey:
    """Returns a key that new_key() has created. Raises ValueError."""
    with contextlib.suppress(ValueError, TypeError, UnsupportedAlgorithm):
        key = serialization.load_der_private_key(base64.b64decode(encrypted), secret.password.encode())
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return key
    raise ValueError("a private key in the store cannot be decrypted with this proxy's secret")


def signing_request(name: str, key: ec.EllipticCurvePrivateKey) -> x509.CertificateSigningRequest:
    """Returns a request for one host name. It has no common name, which would be limited to 64 characters."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    names = x509.SubjectAlternativeName([x509.DNSName(name)])
    return builder.add_extension(names, critical=False).sign(key, hashes.SHA256())


def placeholder(name: str, key: ec.EllipticCurvePrivateKey) -> str:
    """Returns a self-signed certificate (PEM), with which a new host can answer a challenge over HTTPS."""
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "kvstore placeholder")])
    now, margin = datetime.now(UTC), timedelta(days=7)
    builder = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - margin)
        .not_valid_after(now + margin)
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def describe(
    chain_pem: bytes, key: PrivateKeyTypes, secret: Secret, obtained_ms: int
) -> tuple[list[str], Certificate]:
    """Returns the host names of a certificate chain, and its record. Raises ValueError.

    `chain_pem` may also contain the unencrypted key, so only its certificates are copied to the record."""
    chain = x509.load_pem_x509_certificates(chain_pem)
    leaf = chain[0]
    if leaf.public_key() != key.public_key():
        raise ValueError("the certificate does not match the private key")
    names: list[str] = []
    with contextlib.suppress(x509.ExtensionNotFound):
        alternatives = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [name.lower() for name in alternatives.get_values_for_type(x509.DNSName)]
    return names, Certificate(
        chain=b"".join(
            certificate.public_bytes(serialization.Encoding.PEM) for certificate in chain
        ).decode(),
        key=encrypt(key, secret),
        secret_id=secret.id,
        not_before_ms=int(leaf.not_valid_before_utc.timestamp() * 1000),
        not_after_ms=int(leaf.not_valid_after_utc.timestamp() * 1000),
        obtained_ms=obtained_ms,
        renewal_id=_renewal_id(leaf),
    )


def _renewal_id(leaf: x509.Certificate) -> str:
    """Returns the identifier of RFC 9773, 4.1, or "" if the certificate does not name its issuer's key."""
    try:
        issuer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound:
        return ""
    serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1, signed=True)
    parts = (issuer, serial) if issuer else ()
    return ".".join(base64.urlsafe_b64encode(part, padded=False).decode() for part in parts)
