"""kvctl put with --ttl, --keep-alive or --if-absent, which take more than a plain put request."""

import contextlib

from kvstore import client as aio
from kvstore.cli.failures import NO_MATCH, CommandFailed, bad_arguments
from kvstore.cli.options import Settings
from kvstore.cli.run import ask, wait_for_server, with_client, write
from kvstore.cli.text import quote
from kvstore.client.rpc import methods
from kvstore.pb import etcdserverpb_pb2 as pb
lazy from kvstore.cli.signals import stopping, until_any

KEEP_ALIVE_TTL_S = 10


def put(
    settings: Settings, request: pb.PutRequest, ttl_s: int | None, *, keep_alive: bool, if_absent: bool
) -> None:
    """Runs the command. Raises CommandFailed."""
    if (ttl_s is not None or keep_alive) and (request.lease or request.ignore_lease):
        raise bad_arguments(
            "--ttl and --keep-alive create a lease: remove them, or --lease and --ignore-lease"
        )
    if ttl_s is not None and ttl_s < 1:
        raise bad_arguments(
            f"--ttl must be at least 1 second, not {ttl_s}; omit it for a key that does not expire"
        )
    if if_absent and (request.ignore_value or request.ignore_lease):
        raise bad_arguments(
            "--ignore-value and --ignore-lease need an existing key: remove them, or --if-absent"
        )
    if not keep_alive:
        _write(settings, request, ttl_s, if_absent=if_absent)
    elif if_absent:
        raise bad_arguments(
            "--keep-alive cannot be combined with --if-absent; for one holder, use `kvctl elect`"
        )
    elif request.prev_kv or request.ignore_value or settings.write_out != "simple":
        raise bad_arguments(
            "--keep-alive writes repeatedly: remove --prev-kv, --ignore-value and --write-out"
        )
    else:
        with_client(settings, lambda client: _keep(client, settings, request, ttl_s), waits=False)


def _write(settings: Settings, request: pb.PutRequest, ttl_s: int | None, *, if_absent: bool) -> None:
    printer = settings.printer()
    if ttl_s is not None:
        grant = pb.LeaseGrantRequest(TTL=ttl_s)
        request.lease = ask(settings, methods.LEASE_GRANT, grant, failing="failed to grant lease").ID
    if not if_absent:
        write(printer.put(ask(settings, methods.PUT, request)))
        return
    is_absent = pb.Compare(key=request.key, target=pb.Compare.VERSION, result=pb.Compare.EQUAL, version=0)
    create = pb.TxnRequest(compare=[is_absent], success=[pb.RequestOp(request_put=request)])
    response = ask(settings, methods.TXN, create)
    if not response.succeeded:
        if ttl_s is not None:  # A script that polls would otherwise pile up leases.
            with contextlib.suppress(CommandFailed):
                ask(settings, methods.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=request.lease))
        raise CommandFailed(
            f"the key {quote(request.key)} exists; omit --if-absent to overwrite it", NO_MATCH
        )
    write(printer.put(pb.PutResponse(header=response.header)))


async def _keep(client: aio.Client, settings: Settings, request: pb.PutRequest, ttl_s: int | None) -> None:
    client.caller.wait_once_connected()

    async def register() -> None:
        await wait_for_server(client, settings)
        async with client.register(request.key, request.value, ttl_s=ttl_s or KEEP_ALIVE_TTL_S):
            write(b"OK\n")
            await stop.wait()

    async with stopping() as stop:
        await until_any(register(), stop)
