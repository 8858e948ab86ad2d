"""Enforces the access rules of instances for each request.

Invariant: a request reaches an instance only if it satisfies the rules of its route (catalog/candidates.py), and those
of every route to which another reading of its path leads (paths.py). A standby also requires its own rules. Addresses
are checked first, so that other visitors get no password prompt. An exemption (exemptions.py) replaces only the
password.
"""

import base64
from typing import Final

from kvstore.catalog.access import password_entry
from kvstore.catalog.route_rules import RouteRules
from kvstore.catalog.routes import Route
from kvstore.services.proxy.access.exemptions import is_exempt
from kvstore.services.proxy.access.visitor import Visitor, visitor_of
from kvstore.services.proxy.exchange import Exchange
from kvstore.services.proxy.headers import TrustedProxies, is_secure

_CHALLENGE: Final = b'WWW-Authenticate: Basic realm="private"\r\n'


def is_local_route(route: Route | None) -> bool:
    """Returns whether a route's host is localhost or a name under it (RFC 6761)."""
    if route is None:
        return False
    host = route.host
    return host.endswith(".localhost") or host == "localhost"


def refuse(
    exchange: Exchange, route: Route | None, rules: RouteRules | None, trusted: TrustedProxies
) -> bool:
    """Sets the response and returns True unless the request satisfies the rules of a route."""
    visitor = visitor_of(exchange.request, exchange.peer, trusted)
    if not (rules is not None and rules.lists) and not visitor.may_be_local and is_local_route(route):
        exchange.reject(
            403, "a site under .localhost is served only to its own host, unless it has an address list"
        )
        return True
    if rules is None:
        return False
    needs_password = _needs_password(exchange, visitor, rules)
    if reason := _forbidden(exchange, visitor, rules, needs_password):
        exchange.reject(403, reason)
        return True
    if needs_password and not _has_password(exchange, rules.passwords):
        exchange.respond(401, b"kvstore: this site needs a password\n", _CHALLENGE)
        return True
    mark_private(exchange, rules.passwords, len(rules.no_password) > 0)
    return False


def admits(exchange: Exchange, rules: RouteRules, trusted: TrustedProxies) -> bool:
    """Returns whether the request satisfies the rules."""
    visitor = visitor_of(exchange.request, exchange.peer, trusted)
    needs_password = _needs_password(exchange, visitor, rules)
    if _forbidden(exchange, visitor, rules, needs_password):
        return False
    return not needs_password or _has_password(exchange, rules.passwords)


def mark_private(exchange: Exchange, passwords: tuple[str, ...], has_exemptions: bool) -> None:
    """Keeps the password from the instance, and the response from shared caches. Any other Authorization header is
    that of an exempt request, and is meant for the application."""
    exchange.is_private = True
    if passwords and not exchange.hides_login:
        exchange.hides_login = not has_exemptions or _has_password(exchange, passwords)


def _needs_password(exchange: Exchange, visitor: Visitor, rules: RouteRules) -> bool:
    return len(rules.passwords) > 0 and not is_exempt(
        exchange.request, exchange.path, visitor, rules.no_password
    )


def _forbidden(exchange: Exchange, visitor: Visitor, rules: RouteRules, needs_password: bool) -> str:
    """Returns why no password would admit the request, or ""."""
    if not all(visitor.is_in(entries) for entries in rules.lists):
        return _reason(visitor)
    if needs_password and not rules.plain_http:
        if not (is_secure(exchange.request, exchange.peer) or visitor.is_loopback):
            return "this site has a password, so it needs HTTPS, or the route option plain-http"
    return ""


def _has_password(exchange: Exchange, passwords: tuple[str, ...]) -> bool:
    # The timing can reveal only a hash.
    return _entry(exchange.request.headers.get(b"authorization", b"")) in passwords


def _reason(visitor: Visitor) -> str:
    if visitor.address is None:
        return (
            "this site is private, and your address is unknown: a proxy in front must send the address in "
            "X-Forwarded-For and be in --trust, or send it with the PROXY protocol"
        )
    kind = "the gateway or proxy" if visitor.is_forwarder else "the address"
    return f"this site is private, and does not list {kind} {visitor.address}"


def _entry(authorization: bytes) -> str:
    """Returns the password entry that an Authorization header matches, or "" if it is not valid Basic."""
    scheme, _, value = authorization.partition(b" ")
    if scheme.lower() != b"basic":
        return ""
    try:
        return password_entry(base64.b64decode(value.strip(), validate=True))
    except ValueError:
        return ""
