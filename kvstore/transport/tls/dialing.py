"""TLS for connections to other members: the context for dialing them, and the check of their certificates."""

import asyncio
import ssl
from collections.abc import Iterable

from kvstore.transport.tls.certificates import issued
from kvstore.transport.tls.contexts import refusal
from kvstore.transport.tls.reloader import CertificateReloader
from kvstore.transport.tls.source_address import SourceChoice


class Dialing:
    """Provides the TLS context for dialing peers, and checks their certificates (peers.connection.Security)."""

    def __init__(self, reloader: CertificateReloader, advertised_hosts: Iterable[str] = ()) -> None:
        self._reloader = reloader
        self._domain = ""
        is_source_checked = self.verifies and reloader.settings.checks_address
        self.sources = SourceChoice(advertised_hosts if is_source_checked else ())

    def found_in_dns(self, domain: str) -> None:
        """Records that the members' URLs come from SRV records of `domain`, which can be spoofed. As in etcd, the
        members' certificates must then be valid for the domain, unless --peer-trusted-ca-file is set."""
        if not self._reloader.settings.trusted_ca_file:
            self._domain = domain

    def name_of(self, host: str) -> str:
        """Returns the name for which the certificate of the member at `host` must be valid."""
        return (self._domain or host).removesuffix(".")

    @property
    def verifies(self) -> bool:
        """Whether the certificate of a dialed member is verified against its URL. This is False with
        --peer-auto-tls."""
        return not self._reloader.settings.self_signed

    async def context(self) -> ssl.SSLContext:
        """Returns the context for the current files, which are read in a thread."""
        loop = asyncio.get_running_loop()
        material = await loop.run_in_executor(None, self._reloader.current)
        assert material.client is not None, "settings for peers have a client context"
        return material.client

    def refusal(self, ssl_object: ssl.SSLObject) -> str:
        """Returns the reason to reject a dialed member's certificate that passed the handshake, or "" if there is none.
        Unlike this method, etcd checks the revocation list only for incoming connections."""
        reason = refusal(self._reloader.settings, ssl_object, self._reloader.revoked)
        return reason or issued(ssl_object.getpeercert() or {}).refusal(self._reloader.revocations)
