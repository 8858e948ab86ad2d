"""kvctl lease grant, revoke, timetolive, list, keep-alive."""

from __future__ import annotations

import asyncio
import contextlib
import math

import click

from kvstore import client as aio
from kvstore.cli.failures import BAD_CONNECTION, bad_arguments
from kvstore.cli.lease_ids import parse_lease_id
from kvstore.cli.options import CommandGroup, Settings, switch, takes
from kvstore.cli.run import ask, with_client, write
from kvstore.cli.text import parse_duration_s, parse_int
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import etcdserverpb_pb2 as pb

RETRY_S = 0.2
"""The seconds between attempts to renew a lease during an outage, which leaves several attempts for a short TTL."""


@click.group("lease", cls=CommandGroup)
def lease() -> None:
    """Manage leases. A key with a lease is deleted when the lease expires. Lease IDs are hexadecimal.

    The decimal IDs that -w json and -w fields print are accepted too, if they have more than 16 digits.
    """


@lease.command("grant", example="lease grant 60")
@takes("TTL", "lease grant command needs TTL argument")
def grant(settings: Settings, ttl: str) -> None:
    """Create a lease that expires after TTL seconds."""
    try:
        ttl_s = parse_int(ttl)
    except ValueError as error:
        example = 60
        with contextlib.suppress(ValueError):
            example = math.ceil(parse_duration_s(ttl))
        hint = f"the TTL is a number of seconds without a unit, as in `kvctl lease grant {example}`"
        raise bad_arguments(f"bad TTL ({error})", hint=hint) from None
    printer = settings.printer()
    request = pb.LeaseGrantRequest(TTL=ttl_s)
    write(printer.lease_grant(ask(settings, methods.LEASE_GRANT, request, failing="failed to grant lease")))


@lease.command("revoke", example="lease revoke 32695410dcc0ca06")
@takes("ID", "lease revoke command needs 1 argument")
def revoke(settings: Settings, text: str) -> None:
    """Revoke a lease and delete its keys."""
    lease_id = _lease_id(text)
    printer = settings.printer()
    request = pb.LeaseRevokeRequest(ID=lease_id)
    response = ask(settings, methods.LEASE_REVOKE, request, failing="failed to revoke lease")
    write(printer.lease_revoke(response, lease_id))


@lease.command("timetolive", example="lease timetolive 32695410dcc0ca06 --keys")
@takes("ID", "lease timetolive command needs lease ID as argument")
@switch("--keys", "Also print the keys attached to it.")
def timetolive(settings: Settings, text: str, keys: bool) -> None:
    """Print the remaining time of a lease."""
    lease_id = _lease_id(text)
    printer = settings.printer()
    request = pb.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
    response = ask(settings, methods.LEASE_TIME_TO_LIVE, request, write=False, status=BAD_CONNECTION)
    write(printer.lease_time_to_live(response, keys=keys))


@lease.command("list", example="lease list")
@takes("")
def list_(settings: Settings) -> None:
    """List all leases."""
    printer = settings.printer()
    response = ask(
        settings, methods.LEASE_LEASES, pb.LeaseLeasesRequest(), write=False, status=BAD_CONNECTION
    )
    write(printer.lease_list(response))


@lease.command("keep-alive", example="lease keep-alive 32695410dcc0ca06")
@takes("ID", "lease keep-alive command needs lease ID as argument")
@switch("--once", "Renew the lease once and exit.")
def keep_alive(settings: Settings, text: str, once: bool) -> None:
    """Renew a lease until it expires or is revoked, or until you stop the command.

    If the connection is lost, kvctl reconnects. After the first renewal, it exits with an error if no renewal succeeds
    for a whole TTL.
    """
    lease_id = _lease_id(text)
    printer = settings.printer()
    from kvstore.client.errors import may_pass
    from kvstore.client.lease import keep_alive_once

    async def renew(client: aio.Client) -> None:
        clock = asyncio.get_running_loop().time
        expires_at = -math.inf  # Errors are retried only while the lease is known to be alive.
        while True:
            sent_at = clock()
            try:
                response = await keep_alive_once(client.caller, lease_id)
            except aio.LeaseNotFound:
                if once:
                    raise
                write(printer.lease_lost(lease_id))
                return
            except aio.ClientError as error:
                if not may_pass(error) or clock() >= expires_at:
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            write(printer.lease_keep_alive(response))
            if once:
                return
            expires_at = sent_at + response.TTL
            await asyncio.sleep(max(response.TTL / 3, 0.5))

    with_client(settings, renew, status=BAD_CONNECTION, long_running=not once)


def _lease_id(text: str) -> int:
    try:
        return parse_lease_id(text)
    except ValueError as error:
        raise bad_arguments(f"bad lease ID arg ({error}), expecting ID in Hex") from None
