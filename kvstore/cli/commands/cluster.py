"""kvctl endpoint status, health, hashkv; alarm list, disarm; defrag; downgrade validate, enable, cancel."""

import sys
from dataclasses import replace
from typing import Any

import click

from kvstore import client as aio
from kvstore.cli.actions import endpoint as actions
from kvstore.cli.failures import ERROR, CommandFailed, bad_arguments
from kvstore.cli.options import INT64, Command, CommandGroup, Settings, flag, switch, takes
from kvstore.cli.run import WRONG_LOGIN, At, ask, with_client, write
from kvstore.client.endpoints import Endpoint
lazy from kvstore.cli import output
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import etcdserverpb_pb2 as pb

CLUSTER = "kvctl.cluster"  # in click's context: whether --cluster was given before the subcommand

cluster_option = switch("--cluster", "Use all members of the cluster instead of --endpoints.")


@click.group("endpoint", cls=CommandGroup)
@cluster_option
@click.pass_context
def endpoint(context: click.Context, cluster: bool) -> None:
    """Check each server in --endpoints."""
    context.meta[CLUSTER] = cluster


@endpoint.command("status", example="endpoint status --cluster -w table")
@takes("")
@cluster_option
def status(settings: Settings, cluster: bool) -> None:
    """Print the version, database size, role and Raft index of each server."""
    printer = settings.printer(table=True, protobuf=False)

    async def get(at: At, target: Endpoint) -> output.EndpointStatus:
        return output.EndpointStatus(target.name, await at(target, methods.STATUS, pb.StatusRequest()))

    actions.ask_each(
        settings,
        _whole_cluster(cluster),
        get,
        printer.endpoint_status,
        "Failed to get the status of endpoint",
    )


@endpoint.command("hashkv", example="endpoint hashkv --cluster")
@takes("")
@cluster_option
@flag("--rev", "Hash the history up to this revision.  [default: all]", type=INT64, default=0)
def hashkv(settings: Settings, cluster: bool, rev: int) -> None:
    """Print a hash of each server's data and history. Members with the same data print the same hash."""
    printer = settings.printer(table=True, protobuf=False)

    async def get(at: At, target: Endpoint) -> output.EndpointHash:
        return output.EndpointHash(
            target.name, await at(target, methods.HASH_KV, pb.HashKVRequest(revision=rev))
        )

    actions.ask_each(
        settings, _whole_cluster(cluster), get, printer.endpoint_hashkv, "Failed to get the hash of endpoint"
    )


@endpoint.command("health", example="endpoint health --cluster")
@takes("")
@cluster_option
def health(settings: Settings, cluster: bool) -> None:
    """Check that each server responds to a linearizable read. The exit status is 1 if any server does not."""
    actions.health(settings, cluster=_whole_cluster(cluster))


@click.group("alarm", cls=CommandGroup)
def alarm() -> None:
    """List and disarm alarms. An alarm is raised when a member is out of space or its data is corrupt."""


@alarm.command("list", example="alarm list")
@takes("", "alarm list command accepts no arguments")
def alarm_list(settings: Settings) -> None:
    """List all alarms."""
    printer = settings.printer()
    write(printer.alarms(ask(settings, methods.ALARM, pb.AlarmRequest(action="GET"), write=False)))


@alarm.command("disarm", example="alarm disarm")
@takes("", "alarm disarm command accepts no arguments")
def alarm_disarm(settings: Settings) -> None:
    """Disarm all alarms and print them."""
    printer = settings.printer()

    async def disarm_all(client: aio.Client) -> pb.AlarmResponse:
        disarmed = pb.AlarmResponse()
        active_alarms = await client.caller.read(methods.ALARM, pb.AlarmRequest(action="GET"))
        for active in active_alarms.alarms:
            request = pb.AlarmRequest(action="DEACTIVATE", memberID=active.memberID, alarm=active.alarm)
            disarmed.alarms.extend((await client.caller.write(methods.ALARM, request)).alarms)
        return disarmed

    write(printer.alarms(with_client(settings, disarm_all)))


@click.command(
    "defrag",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl defrag\n  kvctl defrag --cluster --command-timeout 1m",
)
@takes("")
@cluster_option
@click.option("--data-dir", default="", hidden=True)
def defrag(settings: Settings, cluster: bool, data_dir: str) -> None:
    """Shrink the database file, one server at a time. Unlike etcd, kvstore keeps serving requests while it does so.

    Each server needs free disk space for a copy of its data. Unless --command-timeout is given, kvctl waits up to an
    hour for each server."""
    if data_dir:
        raise bad_arguments(
            "--data-dir is not supported: start the member and omit the flag. To defragment etcd's files, use "
            "etcdutl defrag"
        )

    timeout_s = settings.maintenance_timeout_s

    async def one_by_one(client: aio.Client) -> bool:
        all_succeeded, request = True, pb.DefragmentRequest()
        for target in await actions.targets_of(client, cluster):
            if sys.stderr.isatty():
                click.echo(f"defragmenting {target.name} ...", err=True)
            try:
                await client.caller.connect(target, settings.command_timeout_s)
                await client.caller.at(target, methods.DEFRAGMENT, request, write=True, timeout_s=timeout_s)
            except aio.ClientError as error:
                if error.message == WRONG_LOGIN:
                    raise
                all_succeeded = False
                reason = actions.error_text(error, replace(settings, command_timeout_s=timeout_s))
                click.echo(f"Failed to defragment etcd member[{target.name}] ({reason})", err=True)
            else:
                click.echo(f"Finished defragmenting etcd member[{target.name}]")
        return all_succeeded

    if not with_client(settings, one_by_one, anyway=True):
        raise CommandFailed(None, ERROR)


@click.group("downgrade", cls=CommandGroup)
def downgrade() -> None:
    """Downgrade an etcd cluster to the previous minor version. kvstore rejects this; restore a snapshot instead."""


@downgrade.command("validate", example="downgrade validate 3.5")
@click.argument("arguments", nargs=-1, metavar="VERSION")
@click.pass_obj
def validate(settings: Settings, arguments: tuple[str, ...]) -> None:
    """Check whether the cluster can be downgraded to VERSION. kvstore rejects every VERSION."""
    _downgrade(settings, "VALIDATE", _version(arguments))


@downgrade.command("enable", example="downgrade enable 3.5")
@click.argument("arguments", nargs=-1, metavar="VERSION")
@click.pass_obj
def enable(settings: Settings, arguments: tuple[str, ...]) -> None:
    """Allow members of VERSION to join. kvstore rejects every VERSION; etcd allows its previous minor version."""
    _downgrade(settings, "ENABLE", _version(arguments))


@downgrade.command("cancel", example="downgrade cancel")
@takes("")
def cancel(settings: Settings) -> None:
    """Cancel a downgrade."""
    _downgrade(settings, "CANCEL", "")


def _downgrade(settings: Settings, action: Any, version: str) -> None:
    printer = settings.printer(fields=False)
    request = pb.DowngradeRequest(action=action, version=version)
    response: pb.DowngradeResponse = ask(settings, methods.DOWNGRADE, request)
    message = f"Downgrade {action.lower()} success, cluster version {response.version}"
    write(printer.reply(response, message))


def _version(arguments: tuple[str, ...]) -> str:
    if not arguments:
        raise bad_arguments("TARGET_VERSION not provided")
    if len(arguments) > 1:
        raise bad_arguments("too many arguments")
    if not arguments[0]:
        raise bad_arguments("target version not provided")
    return arguments[0]


def _whole_cluster(cluster: bool) -> bool:
    """Returns whether --cluster was given to a subcommand of `endpoint`, or before it."""
    return cluster or bool(click.get_current_context().meta[CLUSTER])
