"""Redirects plain HTTP requests when the proxy serves HTTPS, and answers ACME challenges.

Challenges are answered over HTTPS too, because a CA follows the redirect of a CDN in front of the proxy.
"""

import re
from collections.abc import Callable

from kvstore.catalog.routes import request_host
from kvstore.services.certificates.manager import CertificateManager
from kvstore.services.certificates.records import is_certifiable
from kvstore.services.proxy.exchange import Exchange
from kvstore.services.proxy.headers import is_secure
from kvstore.services.proxy.messages import text

_CHALLENGE = re.compile(rb"/\.well-known/acme-challenge/([A-Za-z0-9_-]{22,})")


class PlainHttp:
    """Decides which requests the proxy answers itself."""

    def __init__(self, certificates: CertificateManager, https_port: Callable[[], int]) -> None:
        self._https_port = https_port
        self._certificates = certificates

    async def intercept(self, exchange: Exchange, is_routed: bool) -> bool:
        """Sets the response and returns True, or returns False if the request is to be routed."""
        request = exchange.request
        host = request_host(text(request.authority))
        if not is_certifiable(host):
            return False
        challenge = _CHALLENGE.fullmatch(request.target)
        if challenge and (
            body := await self._certificates.mirror.challenge_response(host, text(challenge[1]))
        ):
            exchange.respond(200, body.encode(errors="replace"))
            return True
        if exchange.peer.scheme == b"https" or host in self._certificates.plain_hosts:
            return False
        if is_secure(request, exchange.peer):
            return False  # A load balancer has terminated TLS, so a redirect would loop.
        if self._certificates.served.for_host(host) is not None:
            # If the client used port 80, a port mapping may be in front of the proxy. That mapping presumably forwards
            # port 443 too, so the redirect uses 443 instead of the proxy's own HTTPS port.
            port = self._https_port() if b":" in request.authority.removesuffix(b":80") else 443
            authority = host.encode(errors="replace") + (b"" if port == 443 else b":%d" % port)
            path = request.target if request.target.startswith(b"/") else b"/"
            exchange.redirect(b"https://" + authority + path)
            return True
        if is_routed:
            exchange.reject(503, "this host has no certificate yet; `kvctl services routes` shows why")
        return is_routed
