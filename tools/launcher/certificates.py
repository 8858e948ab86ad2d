"""Issues TLS certificates from a temporary certificate authority."""

import datetime
import ipaddress
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.transport.tls.verification import with_rules_of_go

DAY = datetime.timedelta(days=1)
SERVER_AND_CLIENT = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
SERVER_ONLY = (ExtendedKeyUsageOID.SERVER_AUTH,)
PEM = serialization.Encoding.PEM


@dataclass(frozen=True)
class KeyPair:
    """The files of a certificate and its private key."""

    cert: Path
    key: Path
    serial: int

    def flags(self, prefix: str = "") -> list[str]:
        """Returns the server flags that name the files. The prefix "peer-" selects the peer flags."""
        return [f"--{prefix}cert-file={self.cert}", f"--{prefix}key-file={self.key}"]


class Authority:
    """A certificate authority whose certificates are valid for `days` before and after the present."""

    def __init__(self, folder: Path, name: str = "ca", days: float = 1) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self._validity = days * DAY
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _subject(name)
        self.cert = folder / f"{name}.pem"
        start, end = _now() - self._validity, _now() + self._validity
        certificate = (
            _builder(self._name, self._name, self._key.public_key(), start, end)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_key_usage("digital_signature", "key_cert_sign", "crl_sign"), critical=True)
            .sign(self._key, hashes.SHA256())
        )
        self.cert.write_bytes(certificate.public_bytes(PEM))

    def issue(
        self,
        name: str,
        *,
        cn: str = "",
        groups: Sequence[str] = (),
        hosts: Sequence[str] = ("127.0.0.1", "localhost"),
        uses: Sequence[x509.ObjectIdentifier] = SERVER_AND_CLIENT,
        expired: bool = False,
        signs: bool = True,
    ) -> KeyPair:
        """Writes NAME.pem and NAME.key.

        Args:
            cn: The subject's common name.
            groups: The subject's organizations.
            hosts: The subject alternative names.
            uses: The extended key usages.
            expired: Whether the certificate expired yesterday.
            signs: Whether the key may sign. A key that may only encrypt is not sufficient for TLS.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        start = _now() - max(self._validity, 3 * DAY)
        end = _now() - DAY if expired else _now() + self._validity
        usage = _key_usage("key_encipherment", "digital_signature" if signs else "data_encipherment")
        builder = (
            _builder(_subject(cn, groups), self._name, key.public_key(), start, end)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        )
        if hosts:
            names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
            builder = builder.add_extension(names, critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        pair = KeyPair(self.folder / f"{name}.pem", self.folder / f"{name}.key", certificate.serial_number)
        pair.key.write_bytes(
            key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        pair.cert.write_bytes(certificate.public_bytes(PEM))
        return pair

    def revoke(self, name: str, *serials: int, pem: bool = False) -> Path:
        """Writes the revocation list NAME.crl. The default format is DER, because old etcd versions read no other."""
        builder = x509.CertificateRevocationListBuilder(self._name, _now() - DAY, _now() + DAY)
        for serial in serials:
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(_now() - DAY)
            builder = builder.add_revoked_certificate(entry.build())
        revocation_list = builder.sign(self._key, hashes.SHA256())
        path = self.folder / f"{name}.crl"
        path.write_bytes(revocation_list.public_bytes(PEM if pem else serialization.Encoding.DER))
        return path


def client_context(ca_file: Path) -> ssl.SSLContext:
    """Returns a client's TLS context that trusts the CA."""
    return with_rules_of_go(ssl.create_default_context(cafile=str(ca_file)))


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    start: datetime.datetime,
    end: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
    )


def _subject(cn: str, groups: Sequence[str] = ()) -> x509.Name:
    names = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in groups]
    return x509.Name([*names, x509.NameAttribute(NameOID.COMMON_NAME, cn)] if cn else names)


def _key_usage(*allowed: str) -> x509.KeyUsage:
    usages = (
        *(
            "digital_signature",
            "content_commitment",
            "key_encipherment",
            "data_encipherment",
            "key_agreement",
        ),
        *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
    )
    return x509.KeyUsage(**{usage: usage in allowed for usage in usages})


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)
