"""kvctl route traefik: writes the keys that Traefik's etcd provider reads."""

from kvstore.cli.commands.route.shared import keep_empty_option, refuse, route_command, run_updater
from kvstore.cli.options import Settings, flag
lazy from kvstore.services.routing.traefik import TraefikUpdater


@route_command(
    "traefik",
    "\b\nExamples:\n"
    "  kvctl route traefik\n"
    "  kvctl route traefik --entrypoint web --entrypoint websecure\n\n"
    "Run `kvctl put traefik ''`, and then start Traefik with `--providers.etcd.endpoints=HOST:PORT`. With "
    "`--providers.providersthrottleduration=0s`, it applies each change immediately.",
)
@keep_empty_option
@flag(
    "--entrypoint NAME",
    "Serve the routes on this entry point of Traefik; can be repeated.  [default: Traefik's default entry points]",
    to="entrypoints",
    multiple=True,
)
async def traefik(settings: Settings, /, keep_empty: float, entrypoints: tuple[str, ...]) -> int:
    """Write all services and routes to the keys that Traefik's etcd provider reads.

    Several copies may run. One of them writes, and another takes over when it exits.
    """
    if "" in entrypoints:
        refuse("--entrypoint", "the name is empty; expected the name of an entry point, such as web")
    updater = TraefikUpdater(entrypoints)
    return await run_updater(settings, updater, updater.use_client, keep_empty=keep_empty)
