"""What the commands of kvctl lease do. Each function raises CommandFailed."""

import contextlib
import math
lazy import asyncio

from kvstore import client as aio
from kvstore.cli.failures import BAD_CONNECTION, bad_arguments
from kvstore.cli.lease_ids import parse_lease_id
from kvstore.cli.options import Settings
from kvstore.cli.run import ask, client_errors_explained, with_client, write
from kvstore.cli.text import parse_duration_s, parse_int
lazy from kvstore.cli.direct import Direct, NeedsClient
lazy from kvstore.client.errors import may_pass
lazy from kvstore.client.lease import keep_alive_once
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import etcdserverpb_pb2 as pb

RETRY_S = 0.2
"""The seconds between attempts to renew a lease during an outage, which leaves several attempts for a short TTL."""


def grant(settings: Settings, ttl: str) -> None:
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


def revoke(settings: Settings, text: str) -> None:
    lease_id = _lease_id(text)
    printer = settings.printer()
    request = pb.LeaseRevokeRequest(ID=lease_id)
    response = ask(settings, methods.LEASE_REVOKE, request, failing="failed to revoke lease")
    write(printer.lease_revoke(response, lease_id))


def timetolive(settings: Settings, text: str, *, keys: bool) -> None:
    lease_id = _lease_id(text)
    printer = settings.printer()
    request = pb.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
    response = ask(settings, methods.LEASE_TIME_TO_LIVE, request, write=False, status=BAD_CONNECTION)
    write(printer.lease_time_to_live(response, keys=keys))


def list_(settings: Settings) -> None:
    printer = settings.printer()
    response = ask(
        settings, methods.LEASE_LEASES, pb.LeaseLeasesRequest(), write=False, status=BAD_CONNECTION
    )
    write(printer.lease_list(response))


def keep_alive(settings: Settings, text: str, *, once: bool) -> None:
    lease_id = _lease_id(text)
    printer = settings.printer()
    if once:
        request = pb.LeaseKeepAliveRequest(ID=lease_id)
        with (
            contextlib.suppress(NeedsClient),  # A renewal may be repeated.
            client_errors_explained(settings, "", BAD_CONNECTION),
            Direct(settings) as direct,
        ):
            renewal = direct.call(methods.LEASE_KEEP_ALIVE, request, write=False, leader=True)
            if renewal.TTL <= 0:
                raise NeedsClient  # The client reports the lost lease.
            write(printer.lease_keep_alive(renewal))
            return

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
