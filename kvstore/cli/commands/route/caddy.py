"""kvctl route caddy: updates a running Caddy."""

from __future__ import annotations

import re

from kvstore.cli.commands.route.shared import proxy_options, refuse, route_command, run_updater
from kvstore.cli.options import Settings, duration, flag, setting


@route_command(
    "caddy",
    "This command is superseded. For a new setup, serve all services with a Caddyfile that `kvctl route template` "
    "generates.\n\n"
    "\b\nExamples:\n"
    "  kvctl route caddy --service web --admin http://127.0.0.1:2019 --id web-upstreams\n"
    "  kvctl route caddy --service web --admin unix:///run/caddy/admin.sock --id web-upstreams\n\n"
    'Caddy\'s configuration needs `"@id": "web-upstreams"` in the reverse_proxy handler that kvctl updates. '
    "Only JSON configurations can have it; `caddy adapt` converts a Caddyfile.",
)
@proxy_options
@setting(
    "--admin URL", str, "http://127.0.0.1:2019", "Caddy's admin address: http://HOST:PORT or unix:///PATH."
)
@flag("--id NAME", '"@id" of the reverse_proxy to update.', to="name", required=True)
@duration("--interval", "250ms", "How often Caddy's upstreams are checked and corrected.")
async def caddy(
    settings: Settings, /, service: str, zone: str, keep_empty: float, admin: str, name: str, interval: float
) -> int:
    """Update the upstreams of a reverse_proxy in a running Caddy 2.

    If the reverse_proxy has "dynamic_upstreams", Caddy looks them up in DNS, and kvctl is the DNS server: it
    listens on the resolver address that is configured there. Otherwise kvctl changes "upstreams" through
    Caddy's admin API.

    Caddy has no weights. With DNS, the instances take turns according to their weights. With "upstreams", all instances
    receive equal traffic, except that instances of weight 0 receive none.
    """
    if not re.fullmatch(r"https?://[^/\s]+/?|unix:///\S+", admin):
        refuse("--admin", f"{admin!r} is not http://HOST:PORT or unix:///PATH")
    if not re.fullmatch(r"[A-Za-z0-9._~-]+", name):
        refuse("--id", f"{name!r}: letters, digits, '.', '_', '~' and '-' only")
    from kvstore.services.routing.caddy import CaddyUpdater

    updater = CaddyUpdater(service, admin, name, interval=interval)
    return await run_updater(settings, updater, service=service, zone=zone, keep_empty=keep_empty)
