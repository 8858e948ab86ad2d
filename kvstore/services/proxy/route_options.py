"""Decides how the route options of a service's instances apply to a request. Pure.

The instances of a service may disagree, for example during a rolling deployment. Prefix stripping, the response
timeout, headers, compression and sticky sessions describe one instance, so each request follows the options of the
instance that receives it. A redirect involves no instance, and browsers cache it, so it applies only while all ready
instances name the same host.

A sticky cookie holds a salted hash of the instance's key. Every proxy computes the same value, and a client that does
not know the salt cannot find the instance's address by trying candidates.
"""

import hashlib
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from kvstore.catalog.candidates import listed_routes
from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Route, RouteTable, request_host
from kvstore.services.proxy.headers import Peer, is_secure
from kvstore.services.proxy.messages import Request, text

_PORT: Final = re.compile(rb":(?!(?:80|443)$)[0-9]{1,5}$")  # a port other than 80 and 443


class RouteOptions:
    """The route options of one set of instances. It is replaced whenever the set changes."""

    def __init__(self, service: str, instances: Sequence[Instance], route: str = "") -> None:
        """`route` is given if these instances are its candidates, and the service has others."""
        relevant_instances = [instance for instance in instances if instance.is_ready] or list(instances)
        targets = {instance.redirect_to for instance in relevant_instances}
        self.is_redirect_disputed = len(targets) > 1
        self._redirect_to = targets.pop() if len(targets) == 1 else ""
        self.may_compress = any(instance.compress for instance in instances)
        self._service = service
        self._instances = instances
        self._instance_routes: RouteTable | None = None
        # Services that share a host name need different cookies, and so do routes that lead to different instances.
        self._cookie_prefix = b"kvstore-" + _digest(service)[:8]
        self._cookie_name = self._cookie_prefix + (b"-" + _digest(route)[:8] if route else b"")
        self._cookies = {
            instance.id: _digest(f"{instance.sticky_salt}/{service}/{instance.id}")
            for instance in instances
            if instance.sticky
        }
        self._ids = {cookie: instance_id for instance_id, cookie in self._cookies.items()}

    def route(self, request: Request, routes: RouteTable | None) -> Route | None:
        """Returns the route that matches a request. A proxy that serves only one service has no `routes`, and uses
        those that the instances list."""
        if routes is None:
            if self._instance_routes is None:
                self._instance_routes = listed_routes(self._service, self._instances)
            routes = self._instance_routes
        path = text(request.target).partition("?")[0]
        for route, _ in routes.for_host(request_host(text(request.authority))):
            if route.matches_path(path):
                return route
        return None

    def redirect_url(self, request: Request, peer: Peer) -> bytes:
        """Returns the URL to which a routed request is redirected, or b"". Only the host name changes."""
        if not self._redirect_to or request_host(text(request.authority)) == self._redirect_to:
            return b""
        port = _PORT.search(request.authority)
        return b"%b://%b%b%b" % (
            b"https" if is_secure(request, peer) else b"http",
            self._redirect_to.encode(),
            port[0] if port else b"",
            request.target if request.target.startswith(b"/") else b"/",
        )

    def sticky_id(self, request: Request) -> str:
        """Returns the ID of the instance that the request's cookie names, or "". The service's other cookies are a
        fallback, so that a session survives when an instance with other routes joins or leaves the service."""
        fallback_id = ""
        if self._ids:
            # Repeated Cookie headers have been joined by commas.
            for pair in request.headers.get(b"cookie", b"").replace(b",", b";").split(b";"):
                name, _, value = pair.strip().partition(b"=")
                if value in self._ids and name.startswith(self._cookie_prefix):
                    if name == self._cookie_name:
                        return self._ids[value]
                    fallback_id = fallback_id or self._ids[value]
        return fallback_id

    def cookie_header(self, instance_id: str, request: Request, peer: Peer) -> bytes:
        """Returns the Set-Cookie line that binds a client to an instance, or b"" if the instance is not sticky."""
        if instance_id not in self._cookies:
            return b""
        # A cross-site POST, such as the return from a login provider, must reach the same instance. The cookie grants
        # no access, so SameSite=None is safe, but browsers accept it only with Secure.
        attributes = b"Secure; SameSite=None" if is_secure(request, peer) else b"SameSite=Lax"
        cookie = self._cookies[instance_id]
        return b"Set-Cookie: %b=%b; Path=/; HttpOnly; %b\r\n" % (self._cookie_name, cookie, attributes)


def slash_location(request: Request, prefix: bytes) -> bytes:
    """Returns where to redirect a browser that opens a stripped prefix without a final slash, or b"".

    The page's relative links need the slash, and the instance cannot see that it is missing. API clients may not follow
    redirects, so they get none. The location is relative, because an outer proxy may have stripped another prefix."""
    path, mark, query = request.target.partition(b"?")
    if path != prefix or path.endswith(b"/") or request.method not in ("GET", "HEAD"):
        return b""
    if not request.headers.get(b"accept", b"").startswith(b"text/html"):
        return b""
    return b"./%b/%b%b" % (path.rpartition(b"/")[2], mark, query)


@lru_cache(maxsize=4096)  # Each change of a service needs the cookies of all its instances.
def _digest(value: str) -> bytes:
    return hashlib.sha256(value.encode(errors="replace")).hexdigest()[:24].encode()
