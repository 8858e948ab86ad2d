"""kvctl make-mirror: copies keys and their changes to another cluster."""

import asyncio
import math
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import DURATION, INT64, Command, Settings, flag, switch
from kvstore.cli.process import as_bytes
from kvstore.cli.run import wait_for_server, with_client
from kvstore.cli.signals import stopping, until_any
from kvstore.cli.system_keys import SystemKeys, include_flag
from kvstore.migration.migration_stores import MigrationFailed
from kvstore.migration.mirror import Mirror

if TYPE_CHECKING:
    from kvstore.client import Client

COUNT_INTERVAL_S = 30.0

EXAMPLE = """\b
Examples:
  kvctl make-mirror 10.1.0.1:2379
  kvctl make-mirror 10.1.0.1:2379 --prefix services/ --dest-prefix east/services/
  kvctl make-mirror 10.1.0.1:2379 --rev 1234    # resume: kvctl prints this revision when it stops
  kvctl make-mirror 10.1.0.1:2379 --prefix /kvstore/services/ --ttl 1m    # the copies expire if the mirror stops

Every 30 seconds it prints the number of copied keys."""


DEST_NAMES = ("cacert", "cert", "key", "user", "password")
"""The common flags that have a --dest-* variant for the destination."""


@click.command("make-mirror", cls=Command, epilog=EXAMPLE)
@click.argument("arguments", nargs=-1, metavar="DESTINATION")
@flag("--prefix PREFIX", "Copy only keys with this prefix.")
@flag("--dest-prefix PREFIX", "Prefix at the destination.  [default: the same]")
@switch("--no-dest-prefix", "Remove the prefix at the destination.")
@flag("--rev", "Copy only the changes from this revision on; 0: copy all keys first.", type=INT64, default=0)
@flag(
    "--max-txn-ops",
    "Maximum number of operations that the destination accepts in one transaction.",
    type=click.IntRange(1),
    default=128,
    show_default=True,
)
@flag(
    "--ttl",
    "Attach the copies to a lease, so that they are deleted this long after the mirror stops, unless a new mirror "
    "copies them again. The copies are kept while the source is unreachable.",
    type=DURATION,
    default=0.0,
    show_default="no expiry",
)
@flag("--dest-cacert FILE", "Verify the destination's certificate with this CA.")
@flag("--dest-cert FILE", "Client certificate for the destination.")
@flag("--dest-key FILE", "Private key of --dest-cert.")
@flag("--dest-user NAME[:PASSWORD]", "User for the destination; prompts for the password if it is not given.")
@flag("--dest-password PASSWORD", "Password of that user; --dest-user is then the name alone.")
@switch(
    "--dest-insecure-transport",
    "=false: use TLS even without https:// and without certificate files.  [default: true]",
    flag_value=True,
    default=True,
)
@switch("--dest-open", "Copy the keys of a protected source although anyone can read the destination.")
@include_flag
@click.pass_obj
def make_mirror(settings: Settings, /, arguments: tuple[str, ...], **flags: Any) -> None:
    """Copy keys to another cluster and keep copying their changes until stopped.

    The source is --endpoints. DESTINATION is one or more HOST:PORT, separated by commas. Other keys of the
    destination are not changed. If the source requires a login or a client certificate, the destination must
    require one too when the command starts, unless you pass --dest-open.
    """
    if len(arguments) != 1:
        raise bad_arguments("make-mirror takes one destination argument")
    if flags["dest_prefix"] and flags["no_dest_prefix"]:
        raise bad_arguments(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one"
        )
    if flags["ttl"] and flags["rev"]:
        raise bad_arguments("--ttl needs a copy of all keys, so --rev cannot be set with it")
    prefix = as_bytes(flags["prefix"])
    dest_prefix = b"" if flags["no_dest_prefix"] else as_bytes(flags["dest_prefix"]) or prefix
    system_keys = SystemKeys(flags["include_system_keys"])
    system_keys.check_prefix(prefix)
    system_keys.check_prefix(dest_prefix)
    scheme = "" if flags["dest_insecure_transport"] else "https://"
    destination = settings.for_other_cluster(
        tuple(endpoint if "://" in endpoint else scheme + endpoint for endpoint in arguments[0].split(",")),
        "--dest-user",
        **{name: flags[f"dest_{name}"] for name in DEST_NAMES},
    )

    async def run(source: Client) -> None:
        async with destination.client() as target:
            await wait_for_server(target, destination)
            mirror = Mirror(
                source,
                target,
                prefix,
                dest_prefix,
                max_txn_ops=flags["max_txn_ops"],
                next_revision=flags["rev"],
                ttl_s=math.ceil(flags["ttl"]),
                warn=lambda text: click.echo(text, err=True),
                skips=system_keys.skips,
                report_skipped=system_keys.report,
                allows_open_target=flags["dest_open"],
            )
            await _run_until_stopped(mirror, math.ceil(flags["ttl"]))
            # A resumed mirror does not see the keys that an earlier run has copied.
            system_keys.check_remainder(bool(mirror.count or flags["rev"]))

    try:
        with_client(settings, run, long_running=True)
    except MigrationFailed as error:
        raise CommandFailed(str(error)) from None


async def _run_until_stopped(mirror: Mirror, ttl_s: int) -> None:
    """Runs until SIGINT or SIGTERM. At the end, or on failure, prints to stderr where to resume."""

    async def print_counts() -> None:
        while True:
            await asyncio.sleep(COUNT_INTERVAL_S)
            click.echo(mirror.count)

    count_task = asyncio.create_task(print_counts())
    try:
        async with stopping() as stop:
            await until_any(mirror.run(), stop)
    finally:
        count_task.cancel()
        if ttl_s:
            click.echo(f"{mirror.count} keys; the copies are deleted after {ttl_s} s", err=True)
        elif mirror.next_revision:
            click.echo(f"{mirror.count} keys; resume with --rev {mirror.next_revision}", err=True)
