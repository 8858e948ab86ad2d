"""Reads PEM files, and writes them atomically so that a running member never loads a partial file."""

from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from kvstore.certs import undo
from kvstore.certs.authority import Key
from kvstore.certs.names import CertsError
from kvstore.shared.system.durable import write_file


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Returns the certificates in a file, at least one. Raises CertsError and OSError."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except ValueError:
        raise CertsError(f"{path} is not a PEM certificate: restore the file from a copy") from None


def read_key(path: Path) -> Key:
    """Returns the key in a file. Raises CertsError and OSError."""
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, Key):
        raise CertsError(f"{path} is not an unencrypted ECDSA or RSA key in PEM format")
    return key


def write_certificates(path: Path, certificates: Iterable[x509.Certificate]) -> None:
    """Creates or replaces a certificate file."""
    write(
        path, b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates)
    )


def write_key(path: Path, key: Key, *, replace: bool = False) -> None:
    """Writes a key with mode 0600. Raises FileExistsError if the file exists, unless `replace` is set."""
    encoded = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write(path, encoded, mode=0o600, replace=replace)


def write(path: Path, content: bytes, *, mode: int = 0o644, replace: bool = True) -> None:
    """Writes a file atomically and durably. A replaced file keeps its owner, so that a service can still read it after
    root has renewed it."""
    undo.before_write(path)
    write_file(path, content, mode=mode, replace=replace, keep_owner=True)
