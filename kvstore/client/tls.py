"""The TLS settings of a client, and explanations of handshake failures."""

import contextlib
import functools
import logging
import os
import ssl
import stat
import sys
import time
import weakref
from dataclasses import dataclass
lazy import asyncio

from kvstore.shared.certs_layout import is_join_name
from kvstore.shared.system.memory_files import memory_file
lazy from kvstore.transport.tls.der import first_to_expire
lazy from kvstore.transport.tls.reloaded import ReloadableValue
lazy from kvstore.transport.tls.verification import new_context

CLIENT_FILES = ("ca.crt", "client.crt", "client.key")
"""The files of a client's certificate directory, in the order of the fields of Tls."""
EXPIRY_WARNING_S = 30 * 86_400
"""How long before its expiry a client warns about its certificate. Members use the same period."""
EXPIRY_CHECK_S = 60.0
"""The seconds between checks. A connection can outlast its certificate, so checking at each dial is not enough."""
PAIR_RETRIES, PAIR_RETRY_S = 50, 0.02
"""How often a new client rereads a key that does not match its certificate, and the seconds between attempts. The two
files cannot be replaced atomically, and a new client has no previous pair to fall back on."""


class _MismatchedPair(ValueError):
    """The key does not belong to the certificate."""


@dataclass(frozen=True)
class Tls:
    """The TLS settings of a client. Each file is a path to a PEM file, or "" for none. `ca_file` is the CA to trust
    instead of the system's CAs. `cert_file` and `key_file` are the client's certificate and key, if the server requires
    them. `insecure_skip_verify=True` accepts any server certificate."""

    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    insecure_skip_verify: bool = False

    def context(self) -> ssl.SSLContext:
        """Reads the files and returns an SSL context. Raises `ValueError` with the name of an unusable file and the
        reason."""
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
                context.load_cert_chain(cert_file, key_file, password=self._reject_encrypted_key)
            except ssl.SSLError as error:
                text = (
                    (error.reason or "they have to be a certificate and its key, in PEM")
                    .replace("_", " ")
                    .lower()
                )
                kind = _MismatchedPair if error.reason == "KEY_VALUES_MISMATCH" else ValueError
                raise kind(f"cannot use {self.cert_file} with {self.key_file}: {text}") from None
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

    def _reject_encrypted_key(self) -> str:
        raise ValueError(f"{self.key_file} is encrypted: `openssl pkey` writes the key without its password")


def from_directory(directory: str | os.PathLike[str], *, insecure_skip_verify: bool = False) -> Tls:
    """Returns the TLS settings for a client's certificate directory. Raises ValueError if a file is missing."""
    # The path is absolute because a daemon may change its directory. Symbolic links stay unresolved, because a renewal
    # may retarget them.
    path = os.path.abspath(os.path.expanduser(directory))
    try:
        present = os.listdir(path)
    except PermissionError:  # The files may still be readable. If they are not, Tls.context() names the file.
        present = list(CLIENT_FILES)
    except OSError as error:
        raise ValueError(f"certificate directory {path}: {(error.strerror or str(error)).lower()}") from None
    if missing := [name for name in CLIENT_FILES if name not in present]:
        hint = "a client directory contains ca.crt, client.crt and client.key (see `kvctl certs --help`)"
        if "clients" in present:
            hint = f"use the directory of one user, {os.path.join(path, 'clients', 'USER')}"
        elif "member.crt" in present:
            hint = f"it belongs to a member, and {hint}"
        raise ValueError(f"certificate directory {path} has no {' or '.join(missing)}: {hint}")
    ca_file, cert_file, key_file = (os.path.join(path, name) for name in CLIENT_FILES)
    return Tls(ca_file, cert_file, key_file, insecure_skip_verify)


class TlsContext:
    """Provides the SSL context for each new connection. It reloads changed files, and keeps the previous context if the
    new files are unusable. It logs a warning once a day while the client's certificate expires soon or has expired."""

    def __init__(self, tls: Tls) -> None:
        """Reads the files, and blocks for up to a second while the key does not match. Raises ValueError."""
        self._warned: tuple[float, int] | None = None  # the last warning's expiry time and days left
        self._timer: asyncio.TimerHandle | None = None
        for _ in range(PAIR_RETRIES):
            with contextlib.suppress(_MismatchedPair):
                self.use(tls)
                return
            time.sleep(PAIR_RETRY_S)
        self.use(tls)

    def use(self, tls: Tls) -> None:
        """Switches to the given files. Raises ValueError, and keeps the previous files, if they are unusable."""
        paths = [path for path in (tls.ca_file, tls.cert_file, tls.key_file) if path]
        self._files = ReloadableValue(paths, tls.context, ValueError, self._log_reload)
        self._cert_file = tls.cert_file
        self.settings = tls

    def is_current(self, context: ssl.SSLContext | None) -> bool:
        """Returns whether a new connection would still use `context`."""
        return context is self._files.current()

    def loaded(self) -> ssl.SSLContext:
        """Returns the context for a new connection. Unlike current(), it does not check the certificate's expiry."""
        return self._files.current()

    def current(self) -> ssl.SSLContext:
        self._check_expiry()
        return self.loaded()

    def _check_expiry(self) -> None:
        """Calls warn_of_expiry(), and schedules the next check. The timer does not keep this object alive."""
        if not os.path.isfile(self._cert_file):
            return
        if self._timer is not None:
            self._timer.cancel()
        check = weakref.WeakMethod(self._check_expiry)
        with contextlib.suppress(RuntimeError):  # no event loop is running
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(EXPIRY_CHECK_S, lambda: (alive := check()) and alive())
        self.warn_of_expiry()

    def warn_of_expiry(self) -> None:
        """Logs a warning if the certificate expires soon, at most once a day."""
        if not os.path.isfile(self._cert_file):  # unset, or a pipe
            return
        try:
            with open(self._cert_file, "rb") as file:
                not_after_s, name = first_to_expire(file.read())
        except OSError, ValueError:
            return  # Loading the file reports the error.
        if is_join_name(name):  # A join token is meant to expire soon.
            return
        left_s = not_after_s - time.time()
        if left_s < EXPIRY_WARNING_S and (state := (not_after_s, int(left_s // 86_400))) != self._warned:
            self._warned = state
            remedy = "renew it; the new file is loaded without a restart"
            with contextlib.suppress(OSError, ValueError):
                if os.path.isfile(self.settings.ca_file):
                    with open(self.settings.ca_file, "rb") as file:
                        if first_to_expire(file.read())[0] == not_after_s:
                            remedy = "a renewal does not help, because its CA ends at the same time"
            _log().warning(
                'the client certificate of "%s" in %s %s %s: %s',
                name,
                self._cert_file,
                "expired at" if left_s < 0 else "expires at",
                time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(not_after_s)),
                remedy,
            )

    def _log_reload(self, changed: list[str], problem: str) -> None:
        if problem:
            _log().warning("cannot reload the TLS certificates; keeping the previous ones: %s", problem)
        else:
            _log().info("reloaded TLS certificates: %s", ", ".join(changed))


def _log() -> logging.Logger:
    """Returns the logger. Creating it at import would make a short command import logging."""
    return logging.getLogger(__name__)


@functools.cache
def _copy_of_pipe(path: str) -> str:
    """Returns the path of an in-memory copy of a pipe's contents. A pipe, as in --cacert=<(pass show ca), can be read
    only once."""
    if sys.platform != "linux":
        return path
    with open(path, "rb") as pipe, memory_file(pipe.read()) as copy:
        return f"/proc/self/fd/{os.dup(copy.fileno())}"


def _readable(path: str) -> str:
    """Returns a path from which the file's contents can be read repeatedly. Raises ValueError if it is unreadable."""
    try:
        if stat.S_ISFIFO(os.stat(path).st_mode) and sys.platform == "linux":
            return _copy_of_pipe(path)
        with open(path, "rb") as file:
            file.read()
    except OSError as error:
        raise ValueError(f"open {path}: {(error.strerror or str(error)).lower()}") from None
    return path


def alert(reason: str) -> str:
    """Returns a one-line explanation of OpenSSL's reason for a failed handshake."""
    if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNEXPECTED_EOF_WHILE_READING"):
        return "the server does not speak TLS: use http:// for a server without TLS"
    description = reason.partition("_ALERT_")[2].replace("_", " ").lower()
    if description in ("certificate required", "handshake failure"):
        return "the server requires a client certificate (--cert, --key)"
    if description:
        return f"the server does not accept this client: {description}"
    return f"TLS: {reason.replace('_', ' ').lower()}"
