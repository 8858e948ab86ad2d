"""The base class of network checks, which explains connection failures and suggests a fix."""

import asyncio
import errno
import os
import re
import socket
import ssl

from kvstore.catalog.instance import is_loopback, join_address, split_address
from kvstore.services.readiness.checks.probe import Answer, Failure, NotReady, Probe

_ERRNO = re.compile(r"\[Errno (\d+)\]")
_FAILURES = {
    errno.ECONNREFUSED: Failure.NO_LISTENER,
    errno.EHOSTUNREACH: Failure.UNREACHABLE,
    errno.ENETUNREACH: Failure.UNREACHABLE,
}
_NOT_TLS = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
_CLIENT_CERTIFICATE_REQUIRED = {"TLSV13_ALERT_CERTIFICATE_REQUIRED", "SSLV3_ALERT_HANDSHAKE_FAILURE"}
# OpenSSL's X509_V_ERR_… numbers (openssl-verification-options(1) explains them).
_NOT_YET_VALID, _EXPIRED, _UNTRUSTED, _NAME_MISMATCH = 9, 10, (18, 19, 20, 21), (62, 64)


class NetworkProbe(Probe):
    """The base class of network checks. Each check opens a new connection, to test that the listener still accepts
    connections."""

    def __init__(self, host: str, port: int, timeout_s: float, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(timeout_s)
        self._host = host
        self._port = port
        self._tls = tls
        self._address = join_address(host, port)
        self._is_connected = False

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Opens a connection to the instance. Raises NotReady."""
        self._is_connected = self.was_refused = False
        try:
            name = self._host.removesuffix(".") if self._tls is not None else None
            connection = await asyncio.open_connection(
                self._host, self._port, ssl=self._tls, server_hostname=name
            )
        except OSError as error:
            self.was_refused = isinstance(error, ConnectionRefusedError)
            failure = _FAILURES.get(error.errno or _first_errno(str(error)))
            raise NotReady(self._connection_reason(error), failure) from None
        self._is_connected = True
        return connection

    def _timeout_reason(self) -> str:
        if self._is_connected:
            return f"no response within {self._timeout_s:g} s; {self._address} accepts connections"
        if self._tls is not None:
            return (
                f"no TLS connection to {self._address} within {self._timeout_s:g} s: does it speak TLS there?"
            )
        return (
            f"no connection to {self._address} within {self._timeout_s:g} s: a wrong address, or a firewall?"
        )

    def _connection_reason(self, error: OSError) -> str:
        if isinstance(error, ssl.SSLError):
            return tls_reason(error, self._host)
        if isinstance(error, socket.gaierror):
            return f"the host name {self._host!r} is not found ({error.strerror})"
        code = error.errno or _first_errno(str(error))
        if code == errno.ECONNREFUSED:
            # Node.js resolves `localhost` to ::1.
            other_loopback = "::1" if is_loopback(self._host) and ":" not in self._host else "127.0.0.1"
            return f"connection refused: nothing listens on {self._address}, or only on {other_loopback}"
        if code in (errno.EHOSTUNREACH, errno.ENETUNREACH):
            return f"{os.strerror(code).lower()}: {self._address} cannot be reached from here"
        if self._tls is not None and isinstance(error, ConnectionError):
            return f"{self._address} closed the connection: does it speak TLS? If not, check http://"
        return os.strerror(code).lower() if code else str(error) or type(error).__name__


class TcpProbe(NetworkProbe):
    """Succeeds if `address` (HOST:PORT) accepts a connection. Raises InvalidInstance for an invalid address."""

    def __init__(self, address: str, timeout_s: float) -> None:
        super().__init__(*split_address(address), timeout_s)

    async def _ask(self) -> Answer:
        _, writer = await self._connect()
        writer.transport.abort()
        return Answer(True)


def tls_reason(error: ssl.SSLError, host: str) -> str:
    """Returns the reason why a TLS connection to the host failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        code = error.verify_code
        if code == _EXPIRED:
            return "the server's certificate has expired"
        if code == _NOT_YET_VALID:
            return "the server's certificate is not valid yet: is this machine's clock right?"
        if code in _NAME_MISMATCH:
            return f"the server's certificate is not for {host}: check the name it is for, or add --check-insecure"
        if code in _UNTRUSTED:
            return (
                f"the server's certificate is not trusted ({error.verify_message}): name its CA in SSL_CERT_FILE, "
                "or add --check-insecure"
            )
        return f"the server's certificate is refused: {error.verify_message}"
    if error.reason in _NOT_TLS:
        return "the server does not speak TLS: check http://"
    if error.reason in _CLIENT_CERTIFICATE_REQUIRED:
        return "the server requires a client certificate, which this check does not have: use cmd: or another port"
    return f"TLS failed: {error.reason or error}"


def _first_errno(text: str) -> int:
    """Returns the first errno in an error message. For a host with several addresses, asyncio raises one OSError
    without errno."""
    match = _ERRNO.search(text)
    return int(match[1]) if match else 0
