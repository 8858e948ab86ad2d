"""Converts keys and certificates to and from the PEM text in records, tokens and responses."""

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.certs.authority import Key


def of_key(key: Key) -> str:
    return key.private_bytes(
        Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def of_certificates(*chain: x509.Certificate) -> str:
    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in chain)


def key(text: str) -> Key:
    """Returns a private key. Raises ValueError."""
    loaded = serialization.load_pem_private_key(text.encode(), None)
    if not isinstance(loaded, Key):
        raise ValueError("expected an ECDSA or RSA key")
    return loaded


def certificates(text: str) -> list[x509.Certificate]:
    """Returns at least one certificate. Raises ValueError."""
    return x509.load_pem_x509_certificates(text.encode())
