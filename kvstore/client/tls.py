"""TLS settings of a client, and what a failed handshake means."""

from __future__ import annotations

import functools
import logging
import os
import ssl
import stat
import sys
from dataclasses import dataclass

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Tls:
    """Paths of PEM files, "" for none. ca_file: the CA to trust, instead of the system's. cert_file and key_file: the
    client's certificate, if the server requires one. insecure_skip_verify: accept any certificate of the server."""

    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    insecure_skip_verify: bool = False

    def context(self) -> ssl.SSLContext:
        """Reads the files. Raises ValueError with the name of an unusable file, and the reason."""
        # Some milliseconds that a client without TLS saves.
        from kvstore.transport.tls.verification import new_context

        context = new_context(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["h2"])
        if bool(self.cert_file) != bool(self.key_file):
            raise ValueError(
                f"KeyFile and CertFile must both be present[key: {self.key_file}, cert: {self.cert_file}]"
            )
        if self.cert_file:
            cert_file, key_file = _readable(self.cert_file), _readable(self.key_file)
            try:
                context.load_cert_chain(cert_file, key_file, password=self._no_password)
            except ssl.SSLError as error:
                text = (
                    (error.reason or "they have to be a certificate and its key, in PEM")
                    .replace("_", " ")
                    .lower()
                )
                raise ValueError(f"cannot use {self.cert_file} with {self.key_file}: {text}") from None
        if self.insecure_skip_verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            return context
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as Go's and grpcio's clients do
        if not self.ca_file:
            context.load_default_certs()
            return context
        try:
            context.load_verify_locations(_readable(self.ca_file))
        except ssl.SSLError:
            raise ValueError(f"cannot use {self.ca_file} as CA: it has no certificate in PEM") from None
        return context

    def _no_password(self) -> str:
        raise ValueError(f"{self.key_file} is encrypted: `openssl pkey` writes the key without its password")


class TlsContext:
    """The context for each new connection. Renewed files are read again; if they cannot be used, those before are."""

    def __init__(self, tls: Tls) -> None:
        """Reads the files. Raises ValueError."""
        from kvstore.transport.tls.reloaded import Reloaded

        paths = [path for path in (tls.ca_file, tls.cert_file, tls.key_file) if path]
        self._files = Reloaded(paths, tls.context, ValueError, self._tell)

    def current(self) -> ssl.SSLContext:
        return self._files.current()

    def _tell(self, changed: list[str], problem: str) -> None:
        if problem:
            log.warning("cannot use the changed TLS files, going on with those before: %s", problem)
        else:
            log.info("took over changed TLS files: %s", ", ".join(changed))


@functools.cache
def _copy(path: str) -> str:
    """What a pipe gives, as in --cacert=<(pass show ca), can be read once: this is where it stays in memory."""
    if hasattr(os, "memfd_create"):
        copy = os.memfd_create("tls")
    else:  # Pythons that are built for old systems, such as conda's
        copy = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    with open(path, "rb") as pipe:
        os.write(copy, pipe.read())
    return f"/proc/self/fd/{copy}"


def _readable(path: str) -> str:
    """A path with what is in the file. Raises ValueError."""
    try:
        if stat.S_ISFIFO(os.stat(path).st_mode) and sys.platform == "linux":
            return _copy(path)
        with open(path, "rb") as file:
            file.read()
    except OSError as error:
        raise ValueError(f"open {path}: {(error.strerror or str(error)).lower()}") from None
    return path


def alert(reason: str) -> str:
    """One line that explains OpenSSL's reason for a failed handshake."""
    if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNEXPECTED_EOF_WHILE_READING"):
        return "it does not speak TLS: http:// is for a server without"
    what = reason.partition("_ALERT_")[2].replace("_", " ").lower()
    if what in ("certificate required", "handshake failure"):
        return "it demands a certificate of the client (--cert, --key)"
    if what:
        return f"it does not accept this client: {what}"
    return f"TLS: {reason.replace('_', ' ').lower()}"
