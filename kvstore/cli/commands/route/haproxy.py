"""kvctl route haproxy: updates a running HAProxy."""

from typing import Any

import click

from kvstore.cli.commands.route.haproxy_sites import CONFIGURATION
from kvstore.cli.commands.route.shared import (
    keep_empty_option,
    optional_service_option,
    route_command,
    run_updater,
    zone_option,
)
from kvstore.cli.options import DURATION, Settings, duration, flag, setting
lazy from kvstore.services.routing.haproxy.backend import BackendUpdater
lazy from kvstore.services.routing.haproxy.plan import DEFAULT_SLOTS
lazy from kvstore.services.routing.haproxy.pool import PoolUpdater
lazy from kvstore.services.routing.host_names import with_ip_addresses


@route_command(
    "haproxy",
    "\b\nExamples:\n"
    "  kvctl route haproxy --socket /run/haproxy/admin.sock\n"
    "  kvctl route haproxy --socket /run/haproxy/admin.sock --server-options 'check inter 1s'\n\n"
    "\b\nFor a TCP backend, which has no routes:\n"
    "  kvctl route haproxy --service db --socket /run/haproxy/admin.sock --backend db\n\n"
    "With --service, HAProxy needs `stats socket PATH level admin` and a backend with a dynamic balance algorithm "
    "(roundrobin, leastconn, random). The backend may be empty, because kvctl adds servers when they are needed. "
    "If it has slots, they are used first: `server-template kv 1-20 0.0.0.0:0 check inter 1s disabled`.\n\n"
    "Without --service, HAProxy (2.6 or later) needs the following configuration. Adjust the address in `frontend "
    "sites`, and add `backend kv-3` and so on, so that there is a backend for each service with a route.\n\n"
    f"\b\nhaproxy.cfg:\n{CONFIGURATION}",
)
@keep_empty_option
@optional_service_option
@zone_option
@flag("--socket PATH", "HAProxy's stats socket.", to="socket_path", required=True)
@flag("--backend", "HAProxy backend for --service, which requires it. kvctl adds and deletes servers in it.")
@duration("--interval", "1s", "How often HAProxy's servers are checked and corrected.")
@flag(
    "--drain",
    "Close connections to a deregistered instance after this time; 0: immediately. Without a limit, they stay open "
    "until they finish or HAProxy's timeouts expire.  [default: no limit, like HAProxy's hard-stop-after]",
    type=DURATION,
)
@flag("--server-options", "Options for added servers, for example 'check inter 1s'.")
@setting("--slots PREFIX", str, "kv", "Use the slots of `server-template PREFIX` before adding servers.")
async def haproxy(settings: Settings, /, service: str, zone: str, keep_empty: float, **options: Any) -> int:
    """Update the servers of a running HAProxy (2.4 or later) through its stats socket, without a reload."""
    if not service:
        if options.pop("backend") or options.pop("slots") != DEFAULT_SLOTS:
            raise click.UsageError(
                "--backend and --slots are for one service: add --service, or omit them to serve all services"
            )
    elif not options["backend"]:
        raise click.MissingParameter(param_hint="'--backend'", param_type="option")
    updater = BackendUpdater(**options) if service else PoolUpdater(**options)
    return await run_updater(
        settings, updater, service=service, zone=zone, keep_empty=keep_empty, resolve=with_ip_addresses
    )
