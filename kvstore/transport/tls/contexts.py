"""Creates TLS contexts from the settings. Only this module loads certificates, keys, CAs and revocation lists. Its
functions block on file I/O."""

import ssl
from collections.abc import Iterator
from dataclasses import dataclass

lazy from cryptography import x509

from kvstore.transport.tls import certificates, ciphers
from kvstore.transport.tls.der import read_der
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.expiry import Expiry, read_expiries
from kvstore.transport.tls.settings import TlsSettings
from kvstore.transport.tls.verification import new_context

ALPN = {"client": ("h2", "http/1.1"), "peer": ("http/1.1",)}
"""The application protocols of the client and peer listeners, in order of preference (RFC 7301 3.2). Proxies offer both
protocols, and forward gRPC only over h2."""
_VERSIONS = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}


@dataclass(frozen=True)
class TlsMaterial:
    """The contexts and revoked serial numbers from one reading of the files. `server` is None if there is no
    certificate to listen with. `client` is for dialing peers, and is None on the side that serves clients."""

    server: ssl.SSLContext | None
    client: ssl.SSLContext | None
    revoked: frozenset[int]
    expiries: tuple[Expiry, ...] = ()
    certificates: tuple[bytes, ...] = ()  # the server certificate and its chain, in DER
    # The certificates of the trusted CAs, in DER.
    trusted: tuple[bytes, ...] = ()


def load(settings: TlsSettings) -> TlsMaterial:
    """Reads the files that `settings` names. Raises TlsError."""
    server = client = None
    if settings.has_certificate:
        server = _server(settings)
    if settings.side == "peer":
        client = _client(settings)
    revoked = _revoked(settings.crl_file) if settings.crl_file else frozenset()
    chain, trusted = read_der(settings.cert_file), read_der(settings.trusted_ca_file)
    return TlsMaterial(server, client, revoked, read_expiries(settings), chain, trusted)


def _server(settings: TlsSettings) -> ssl.SSLContext:
    context = new_context(ssl.PROTOCOL_TLS_SERVER)
    _set_versions(context, settings)
    # Sessions are not resumed: connections last for hours, and each handshake must use the current files.
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    context.set_alpn_protocols(ALPN[settings.side])
    load_pair(context, settings.cert_file, settings.key_file)
    if settings.demands_certificates:
        context.verify_mode = ssl.CERT_REQUIRED
        _trust(context, settings.trusted_ca_file, ssl.Purpose.CLIENT_AUTH)
    return context


def _client(settings: TlsSettings) -> ssl.SSLContext:
    """Returns the context with which this member dials its peers."""
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    _set_versions(context, settings)
    if settings.client_cert_file:
        load_pair(context, settings.client_cert_file, settings.client_key_file)
    elif settings.has_certificate:
        load_pair(context, settings.cert_file, settings.key_file)
    if settings.self_signed:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        _trust(context, settings.trusted_ca_file, ssl.Purpose.SERVER_AUTH)
    return context


def _set_versions(context: ssl.SSLContext, settings: TlsSettings) -> None:
    context.minimum_version = _VERSIONS[settings.min_version]
    if settings.max_version:
        context.maximum_version = _VERSIONS[settings.max_version]
    if not settings.cipher_suites:
        return
    suites = ciphers.tls12_names(settings.cipher_suites)
    if not suites:  # only suites of TLS 1.3 are named, so TLS 1.2 is off
        if settings.max_version == "TLS1.2":
            raise TlsError(
                "--cipher-suites has no suite for TLS1.2, and --tls-max-version allows nothing else"
            )
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        return
    try:
        context.set_ciphers(":".join(suites))
    except ssl.SSLError:
        offered: set[str] = set()
    else:
        offered = {cipher["name"] for cipher in context.get_ciphers()}
    for name in settings.cipher_suites:
        if name not in ciphers.TLS13 and ciphers.OPENSSL_NAMES[name] not in offered:
            raise TlsError(f"cipher suite {name} is not offered by {ssl.OPENSSL_VERSION}")


def load_pair(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    """Loads a certificate and its private key into `context`. Raises TlsError."""
    for path in (cert_file, key_file):
        _check_readable(path)

    def no_password() -> str:
        raise TlsError(f"{key_file}: the private key is encrypted; provide a key without a password")

    try:
        context.load_cert_chain(cert_file, key_file, password=no_password)
    except ssl.SSLError as error:
        if "KEY_VALUES_MISMATCH" in str(error):
            raise TlsError(f"tls: private key {key_file} does not match public key {cert_file}") from None
        text = error.reason or "no PEM data that can be used"
        raise TlsError(
            f"cannot load certificate {cert_file} with key {key_file}: {_readable_reason(text)}"
        ) from None


def _trust(context: ssl.SSLContext, ca_file: str, purpose: ssl.Purpose) -> None:
    """Trusts every certificate in the file, as Go does: intermediate CAs and single certificates too."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VERIFY_X509_TRUSTED_FIRST
    if not ca_file:
        context.load_default_certs(purpose)
        return
    _check_readable(ca_file)
    try:
        context.load_verify_locations(ca_file)
    except ssl.SSLError as error:
        text = error.reason or "no PEM data that can be used"
        raise TlsError(f"cannot load CA {ca_file}: {_readable_reason(text)}") from None


def _check_readable(path: str) -> None:
    """Raises TlsError with the file's name, which OpenSSL's error for a missing file lacks."""
    try:
        with open(path, "rb"):
            pass
    except OSError as error:
        raise TlsError(f"open {path}: {(error.strerror or str(error)).lower()}") from None


def _readable_reason(reason: str) -> str:
    return reason.replace("_", " ").lower()


def _revoked(path: str) -> frozenset[int]:
    """Returns the serial numbers in a revocation list. As in etcd, its signature and dates are not checked."""
    _check_readable(path)
    with open(path, "rb") as file:
        data = file.read()
    try:
        if b"-----BEGIN" not in data:
            crls = [x509.load_der_x509_crl(data)]
        else:
            marker = b"-----BEGIN X509 CRL-----"
            crls = [x509.load_pem_x509_crl(marker + part) for part in data.split(marker)[1:]]
            if not crls:
                raise ValueError("no X509 CRL in it")
        return frozenset(entry.serial_number for crl in crls for entry in crl)
    except ValueError as error:
        first_line = str(error).partition("\n")[0]
        raise TlsError(f"cannot read revocation list {path}: {first_line}") from None


def refusal(settings: TlsSettings, ssl_object: ssl.SSLObject, revoked: frozenset[int]) -> str:
    """Returns the reason to reject a certificate that passed the handshake, or "" if it is acceptable or absent."""
    certificate = ssl_object.getpeercert()
    if not certificate:
        return ""
    reason = certificates.refusal(settings, certificate)
    return reason or (certificates.revocation(revoked, serials(ssl_object)) if revoked else "")


def serials(ssl_object: ssl.SSLObject) -> Iterator[int]:
    """Yields the serial numbers of the verified chain: the certificate and its CAs."""
    # A resumed session has no chain.
    for der in ssl_object.get_verified_chain() or filter(None, [ssl_object.getpeercert(binary_form=True)]):
        yield x509.load_der_x509_certificate(der).serial_number
