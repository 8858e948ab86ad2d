"""Creates certificates for tests, signed by a certificate authority of the test."""

import datetime
import ipaddress
import ssl
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.transport.tls.verification import with_rules_of_go

DAY = datetime.timedelta(days=1)
BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
SERVER_ONLY = (ExtendedKeyUsageOID.SERVER_AUTH,)
PEM = serialization.Encoding.PEM


@dataclass(frozen=True)
class Pair:
    """A certificate and its key, as files."""

    cert: Path
    key: Path
    serial: int

    def flags(self, prefix=""):
        return [f"--{prefix}cert-file={self.cert}", f"--{prefix}key-file={self.key}"]


class Authority:
    """A certificate authority. issue() writes NAME.pem and NAME.key, revoke() writes NAME.crl. days: how long its
    certificates are valid, and how long they have been."""

    def __init__(self, folder, name="ca", days=1):
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self._valid = days * DAY
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _subject(name)
        self.cert = folder / f"{name}.pem"
        made = (
            _builder(
                self._name, self._name, self._key.public_key(), _now() - self._valid, _now() + self._valid
            )
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_usage(signs=True), critical=True)
            .sign(self._key, hashes.SHA256())
        )
        self.cert.write_bytes(made.public_bytes(PEM))

    def issue(
        self,
        name,
        *,
        cn="",
        groups=(),
        hosts=("127.0.0.1", "localhost"),
        uses=BOTH,
        expired=False,
        signs=True,
    ):
        """groups: organizations of the subject. hosts: subject alternative names. expired: since yesterday.
        signs=False: the key may only be used for encryption, which does not suffice for TLS."""
        key = ec.generate_private_key(ec.SECP256R1())
        ends = _now() - DAY if expired else _now() + self._valid
        begins = _now() - max(self._valid, 3 * DAY)
        builder = _builder(_subject(cn, groups), self._name, key.public_key(), begins, ends)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        usage = _usage(signs=False) if signs else _ENCIPHERS
        builder = builder.add_extension(usage, critical=True)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        if hosts:
            names = x509.SubjectAlternativeName([_host(host) for host in hosts])
            builder = builder.add_extension(names, critical=False)
        made = builder.sign(self._key, hashes.SHA256())
        pair = Pair(self.folder / f"{name}.pem", self.folder / f"{name}.key", made.serial_number)
        pair.key.write_bytes(
            key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        pair.cert.write_bytes(made.public_bytes(PEM))
        return pair

    def revoke(self, name, *serials, pem=False):
        """Writes a revocation list. The default format is DER, because old versions of etcd read no other."""
        builder = x509.CertificateRevocationListBuilder(self._name, _now() - DAY, _now() + DAY)
        for serial in serials:
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(_now() - DAY)
            builder = builder.add_revoked_certificate(entry.build())
        made = builder.sign(self._key, hashes.SHA256())
        path = self.folder / f"{name}.crl"
        path.write_bytes(made.public_bytes(PEM if pem else serialization.Encoding.DER))
        return path


def trusting(ca_file):
    """An ssl.SSLContext for a client."""
    return with_rules_of_go(ssl.create_default_context(cafile=str(ca_file)))


def _builder(subject, issuer, key, begins, ends):
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
    )


def _subject(cn, groups=()):
    names = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in groups]
    return x509.Name([*names, x509.NameAttribute(NameOID.COMMON_NAME, cn)] if cn else names)


def _usage(*, signs):
    return x509.KeyUsage(True, False, not signs, False, False, signs, signs, False, False)


_ENCIPHERS = x509.KeyUsage(False, False, True, True, False, False, False, False, False)


def _host(host):
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _now():
    return datetime.datetime.now(datetime.UTC)
