"""The builtin proxy's TLS certificate, which is reloaded when its files change.

Each handshake checks the files with one stat() each. If the new files cannot be used, for example because the key does
not match the certificate yet, the old certificate stays in use, and the error is logged once.
"""

import logging
import ssl

from kvstore.services.certificates.context import server_context
from kvstore.transport.tls.contexts import load_pair
from kvstore.transport.tls.errors import TlsError
from kvstore.transport.tls.reloaded import ReloadableValue

log = logging.getLogger(__name__)


class Certificates:
    """Provides the server's TLS context and reloads the certificate when its files change."""

    def __init__(self, cert_file: str, key_file: str) -> None:
        """Reads both files (PEM). Raises TlsError."""
        self._files = (cert_file, key_file)
        self._reloaded = ReloadableValue(self._files, self._load, TlsError, self._log_reload)

    def context(self) -> ssl.SSLContext:
        """Returns a context for a server socket. Each handshake uses the certificate that is current at that time."""

        def use_current(connection: ssl.SSLSocket | ssl.SSLObject, *_: object) -> None:
            connection.context = self._reloaded.current()

        context = self._load()
        # Called for each handshake, even if the client sends no server name.
        context.sni_callback = use_current
        return context

    def _log_reload(self, changed: list[str], problem: str) -> None:
        if problem:
            log.error("%s; continuing with the old certificate", problem)
        else:
            log.info("reloaded %s", self._files[0])

    def _load(self) -> ssl.SSLContext:
        cert_file, key_file = self._files
        context = server_context()
        load_pair(context, cert_file, key_file)
        return context
