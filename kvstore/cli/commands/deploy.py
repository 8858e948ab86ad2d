"""The command line of kvctl deploy (kvstore/services/deployment/releases/)."""

import asyncio
import contextlib

import click

from kvstore.catalog.instance import InvalidInstance, check_routes
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import DURATION, PERCENT, Command, Settings, flag, switch
from kvstore.cli.signals import stopping
from kvstore.services.deployment.releases import run
from kvstore.services.deployment.releases.errors import DeployFailed
from kvstore.services.deployment.releases.plan import Action, Request
from kvstore.services.deployment.releases.progress import WORKER_S
from kvstore.shared.notation import printable, printable_lines

EXAMPLES = """\b
Examples:
  VERSION=v2 kvctl deploy --dry-run
  VERSION=v2 kvctl deploy
  kvctl deploy --rollback

\b
  # Try a version on a tenth of the requests, and then give it all:
  VERSION=v3 kvctl deploy --canary 10%
  kvctl deploy --promote

\b
  # While a host is down:
  VERSION=v4 kvctl deploy --skip 10.0.0.3"""


@click.command("deploy", cls=Command, epilog=EXAMPLES)
@flag("--canary", "Give the new replicas only this part of the requests, and keep the workers.", type=PERCENT)
@switch("--promote", "Make the canary live, and replace the workers.")
@switch("--rollback", "End the canary, or else return to the previous release, with its images and settings.")
@flag("--skip HOST", "Leave out this host of x-hosts. Repeatable.", multiple=True)
@flag(
    "--drop-route ROUTE", "Allow that the new release does not serve this route. Repeatable.", multiple=True
)
@flag("-f --file FILE", "Compose file. Repeatable.  [default: as for `docker compose`]", multiple=True)
@flag(
    "--timeout",
    "Time limit of each wait for containers or requests. Pulls and migrations have none.",
    type=DURATION,
    default="60s",
    show_default=True,
)
@switch("--dry-run", "Check the file and the hosts, and print the plan.")
@click.pass_obj
def deploy(
    settings: Settings,
    canary: float | None,
    promote: bool,
    rollback: bool,
    skip: tuple[str, ...],
    drop_route: tuple[str, ...],
    file: tuple[str, ...],
    timeout: float,
    dry_run: bool,
) -> None:
    """Deploy the Compose project in this directory, without failing a request.

    The command runs the migration, starts the new replicas alongside the old ones, replaces the workers, switches all
    visitors in one step, and removes the old replicas. A failure before the switch restores the live release.

    The list x-hosts in compose.yaml has the hosts' SSH destinations; the default is the local engine. Every host must
    run `kvctl up`, through which the command reaches the store. This computer needs docker, Compose and ssh.
    """
    flags = {Action.CANARY: canary is not None, Action.PROMOTE: promote, Action.ROLL_BACK: rollback}
    if len(actions := [action for action, is_given in flags.items() if is_given]) > 1:
        raise click.UsageError("give only one of --canary, --promote and --rollback")
    if canary == 100:
        raise click.BadParameter(
            "must be below 100%; to deploy to all visitors, omit it", param_hint="'--canary'"
        )
    if timeout <= WORKER_S:
        raise click.BadParameter(f"must be longer than {WORKER_S:g}s", param_hint="'--timeout'")
    for source in (settings.sources.get(name, "") for name in ("endpoints", "context")):
        if source.startswith("--"):
            raise bad_arguments(f"{source} does not select the hosts of a deployment: list them in x-hosts")
    try:
        dropped_routes = check_routes(drop_route, "--drop-route")
    except InvalidInstance as invalid:
        raise click.UsageError(str(invalid)) from None
    action = actions[0] if actions else Action.DEPLOY
    request = Request(action, canary or 0.0, file, skip, dropped_routes, timeout, dry_run)
    click.echo(printable_lines(asyncio.run(_deploy(request))))


async def _deploy(request: Request) -> str:
    async with stopping() as stop:
        try:
            return await run.deploy(request, _show, stop)
        except DeployFailed as error:
            raise CommandFailed(str(error), 128 + stop.received if stop.received else 1) from None


def _show(line: str) -> None:
    with contextlib.suppress(OSError):  # A closed pipe must not end the run between two steps.
        click.echo(printable(line), err=True)
