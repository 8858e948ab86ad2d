"""Queries each endpoint or member separately, for kvctl endpoint and kvctl defrag."""

import sys
import time
from collections.abc import Awaitable, Callable, Sequence
lazy import asyncio

import click

from kvstore import client as aio
from kvstore.cli.commands.member import members_of
from kvstore.cli.failures import ERROR, CommandFailed
from kvstore.cli.options import Settings
from kvstore.cli.run import WRONG_LOGIN, At, read_without_client, with_client, write
from kvstore.client.endpoints import Endpoint, parse_endpoints
lazy from kvstore.cli import output
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import etcdserverpb_pb2 as pb

SLOW_AFTER_S = 0.5
"""Seconds after which the responses so far are printed, without waiting for the remaining servers."""
LEADER_WITHIN_S = 1.0
"""Seconds to wait for a linearizable member list before falling back to one member's own list."""


def health(settings: Settings, *, cluster: bool) -> None:
    """Prints whether each server is healthy. Raises CommandFailed if one is not."""
    printer = settings.printer(table=True, protobuf=False)

    async def get(at: At, target: Endpoint) -> output.EndpointHealth:
        started = time.monotonic()
        try:
            problem = await _alarm_text(at, target)
        except aio.ClientError as error:
            problem = error_text(error, settings)
        return output.EndpointHealth(target.name, not problem, time.monotonic() - started, problem)

    results = ask_each(settings, cluster, get, printer.endpoint_health, "")
    unhealthy = [result for result in results if not result.healthy]
    if settings.write_out == "simple":
        for result in unhealthy:
            click.echo(f"{result.endpoint} is unhealthy: failed to commit proposal: {result.error}", err=True)
    if unhealthy:
        raise CommandFailed("unhealthy cluster")


async def _alarm_text(at: At, target: Endpoint) -> str:
    """Returns the server's alarms, or "" if it has none. Raises ClientError if the server does not respond to a
    linearizable read. "Permission denied" counts as a response."""
    try:
        await at(target, methods.RANGE, pb.RangeRequest(key=b"health"))
        response = await at(target, methods.ALARM, pb.AlarmRequest(action=pb.AlarmRequest.GET))
    except aio.PermissionDenied:
        return ""
    names = "".join(f"{pb.AlarmType.Name(active.alarm)} " for active in response.alarms)
    return f"Active Alarm(s): {names}" if names else ""


def ask_each[Result](
    settings: Settings,
    cluster: bool,
    query: Callable[[At, Endpoint], Awaitable[Result]],
    render: Callable[[list[Result]], bytes],
    error_prefix: str,
) -> list[Result]:
    """Queries all servers concurrently, and prints their responses in the order of the servers. In the simple format,
    the lines of slow servers are printed last. Errors go to stderr, and cause CommandFailed at the end."""

    async def query_one(at: At, target: Endpoint) -> Result | None:
        try:
            return await query(at, target)
        except aio.ClientError as error:
            if error.message == WRONG_LOGIN:
                raise
            click.echo(f"{error_prefix} {target.name} ({error_text(error, settings)})", err=True)
            return None

    async def query_only(at: At, target: Endpoint) -> tuple[list[Result], bool]:
        results = [] if (result := await query_one(at, target)) is None else [result]
        write(render(results))
        return results, bool(results)

    async def query_all(client: aio.Client) -> tuple[list[Result], bool]:
        targets = await targets_of(client, cluster)
        tasks = [asyncio.ensure_future(query_one(client.caller.at, target)) for target in targets]
        await asyncio.wait(tasks, timeout=SLOW_AFTER_S)
        slow_tasks = [task for task in tasks if not task.done()]
        if slow_tasks and sys.stderr.isatty():
            names = [target.name for target, task in zip(targets, tasks, strict=True) if task in slow_tasks]
            click.echo(f"waiting for {', '.join(names)} ...", err=True)
        finished_tasks = [task for task in tasks if task not in slow_tasks]
        results: list[Result] = []
        for task_group in (finished_tasks, slow_tasks) if settings.write_out == "simple" else (tasks,):
            responses = await asyncio.gather(*task_group)
            successful = [result for result in responses if result is not None]
            write(render(successful))
            results += successful
        return results, len(results) == len(tasks)

    outcome = None if cluster else read_without_client(settings, query_only)
    results, is_complete = outcome or with_client(settings, query_all, anyway=True)
    if not is_complete:
        raise CommandFailed(None, ERROR)
    return results


async def targets_of(client: aio.Client, cluster: bool) -> Sequence[Endpoint]:
    """Returns the servers in --endpoints, or all members if `cluster` is true."""
    if not cluster:
        return client.caller.choice.endpoints
    try:
        limit_s = min(LEADER_WITHIN_S, client.caller.settings.timeout_s)
        member_list = await members_of(client, timeout_s=limit_s)
    except aio.NoLeader, aio.RequestTimeout:
        # These commands are used to diagnose a missing leader, so any member's list is good enough.
        member_list = await members_of(client, linearizable=False)
    return parse_endpoints([url for member in member_list.members for url in member.clientURLs])


def error_text(error: aio.ClientError, settings: Settings) -> str:
    """Returns the error message without the name of the server, which the caller prints."""
    if isinstance(error, aio.Unreachable) and error.by_tls:
        return "; ".join(error.reasons.values())
    if isinstance(error, aio.RequestTimeout):
        return f"no response within {settings.command_timeout_s:g} s"
    return str(error) if error.advice else error.message
