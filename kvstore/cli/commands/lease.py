"""kvctl lease grant, revoke, timetolive, list, keep-alive."""

import click

from kvstore.cli.actions import lease as actions
from kvstore.cli.options import CommandGroup, Settings, switch, takes


@click.group("lease", cls=CommandGroup)
def lease() -> None:
    """Manage leases. A key with a lease is deleted when the lease expires. Lease IDs are hexadecimal.

    The decimal IDs that -w json and -w fields print are accepted too, if they have more than 16 digits.
    """


@lease.command("grant", example="lease grant 60")
@takes("TTL", "lease grant command needs TTL argument")
def grant(settings: Settings, ttl: str) -> None:
    """Create a lease that expires after TTL seconds."""
    actions.grant(settings, ttl)


@lease.command("revoke", example="lease revoke 32695410dcc0ca06")
@takes("ID", "lease revoke command needs 1 argument")
def revoke(settings: Settings, text: str) -> None:
    """Revoke a lease and delete its keys."""
    actions.revoke(settings, text)


@lease.command("timetolive", example="lease timetolive 32695410dcc0ca06 --keys")
@takes("ID", "lease timetolive command needs lease ID as argument")
@switch("--keys", "Also print the keys attached to it.")
def timetolive(settings: Settings, text: str, keys: bool) -> None:
    """Print the remaining time of a lease."""
    actions.timetolive(settings, text, keys=keys)


@lease.command("list", example="lease list")
@takes("")
def list_(settings: Settings) -> None:
    """List all leases."""
    actions.list_(settings)


@lease.command("keep-alive", example="lease keep-alive 32695410dcc0ca06")
@takes("ID", "lease keep-alive command needs lease ID as argument")
@switch("--once", "Renew the lease once and exit.")
def keep_alive(settings: Settings, text: str, once: bool) -> None:
    """Renew a lease until it expires or is revoked, or until you stop the command.

    If the connection is lost, kvctl reconnects. After the first renewal, it exits with an error if no renewal succeeds
    for a whole TTL.
    """
    actions.keep_alive(settings, text, once=once)
