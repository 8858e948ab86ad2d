"""kvctl services: shows announced instances and their states, and waits until they are ready. kvctl drain: stops new
requests to an instance."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from kvstore import client as aio
from kvstore.cli.commands.drain_target import find_instance
from kvstore.cli.failures import BAD_FEATURE, CommandFailed
from kvstore.cli.options import DURATION, PERCENT, Command, CommandGroup, Settings, flag, switch
from kvstore.cli.run import with_client
from kvstore.services.readiness.checks.stability import Stability
from kvstore.services.readiness.stored import follow, load
from kvstore.services.readiness.waiting import Waiter
from kvstore.services.routing.shift_warnings import shift_warnings
from kvstore.shared.instance import (
    DEFAULT_WEIGHT,
    ROOT,
    Instance,
    InvalidInstance,
    drain_key,
    drain_value,
    id_from_key,
    prefix,
)
from kvstore.shared.instance_table import InstanceTable
from kvstore.shared.shares import Share, decode_share, encode_share, parts, share_key

if TYPE_CHECKING:
    from rich.table import Table

COLUMNS = (
    *("service", "instance", "address", "state", "for", "protocol", "weight", "zone", "tags", "reason"),
    "share",  # the instance's percentage of the service's requests
    "name",  # the container's name
)
DEFAULTS = {"protocol": "http", "weight": str(DEFAULT_WEIGHT)}
FOLDED = {"zone", "tags"}  # columns that are wrapped if the terminal is too narrow
FOLDED_WIDTH = 8  # the minimum width of a wrapped column
COLOURS = {"ready": "green", "draining": "yellow", "starting": "cyan", "failed": "red"}
ABSENT = "to drain, not there"  # the state shown for a drained instance that is not announced
PIPE_WIDTH = 100_000  # output width if stdout is not a terminal; large enough that no line wraps


class Services(CommandGroup):
    """The group `kvctl services`. Without a subcommand, it lists the instances instead of printing its help."""

    def invoke(self, ctx: click.Context) -> Any:
        return click.Group.invoke(self, ctx)


@click.group(
    "services", cls=Services, epilog="\b\nExamples:\n  kvctl services\n  kvctl services wait web --ready 3"
)
@click.pass_context
def services(ctx: click.Context) -> None:
    """List, watch or wait for announced instances, or split traffic between them. The default command is list."""
    if ctx.invoked_subcommand is None:
        show(ctx.obj, ROOT.encode())


def _root(_: click.Context, __: click.Parameter, value: str | None) -> bytes:
    try:
        return prefix(value) if value is not None else ROOT.encode()
    except InvalidInstance as error:
        raise click.BadParameter(error.reason) from None


tag_option = flag("--tag", "Only instances that are announced with this tag.")


@services.command(
    "list", epilog="\b\nExamples:\n  kvctl services list\n  kvctl services list web --tag v2 -w json"
)
@click.argument("root", metavar="[SERVICE]", required=False, callback=_root)
@tag_option
@click.pass_obj
def list_(settings: Settings, root: bytes, tag: str) -> None:
    """List the instances of one service or of all services."""
    show(settings, root, tag)


def show(settings: Settings, root: bytes, tag: str = "") -> None:
    form = form_of(settings)

    async def read(client: aio.Client) -> InstanceTable:
        return (await load(client, root))[0]

    instances = with_client(settings, read)
    if form == "json":
        click.echo(json.dumps(records(instances, tag), ensure_ascii=False))
    else:
        print_table(table_of(instances, tag, on_terminal=sys.stdout.isatty()))
    for key, reason in instances.invalid.items():
        click.echo(f"{key.decode(errors='replace')} cannot be read: {reason}", err=True)


@services.command(
    "watch", epilog="\b\nExamples:\n  kvctl services watch\n  kvctl services watch web | tee changes.log"
)
@click.argument("root", metavar="[SERVICE]", required=False, callback=_root)
@tag_option
@click.pass_obj
def watch(settings: Settings, root: bytes, tag: str) -> None:
    """Show instances as they change: as a live table on a terminal, and otherwise as one line per change."""
    form = form_of(settings)
    live = form == "table" and sys.stdout.isatty()

    async def watch_until_stopped(client: aio.Client) -> None:
        if live:
            await _follow_table(client, root, tag)
        else:
            await follow(client, root, Changes(form, tag).show)

    with_client(settings, watch_until_stopped)


@services.command(
    "wait",
    epilog="\b\nExamples:\n"
    "  kvctl services wait web\n"
    "  kvctl services wait web --ready 3 --tag v2 --timeout 60s\n"
    "  kvctl services wait web --ready 3 --tag v2 --stable 30s --timeout 5m\n\n"
    "Guide: docs/tutorials/deploy.md.",
)
@click.argument("root", metavar="SERVICE", callback=_root)
@flag(
    "--ready N",
    "Number of instances that must be ready.",
    type=click.IntRange(1),
    default=1,
    show_default=True,
)
@tag_option
@flag(
    "--stable",
    "How long each instance must stay ready without interruption.",
    type=DURATION,
    default="0s",
    show_default=True,
)
@flag("--timeout", "Time limit.", type=DURATION, default="60s", show_default=True)
@click.pass_obj
def wait(settings: Settings, root: bytes, ready: int, tag: str, stable: float, timeout: float) -> None:
    """Wait until instances of a service are ready.

    The exit status is 0 once enough instances are ready. If the time limit is reached, the command prints why each
    remaining instance is not ready and exits with status 1. State changes are shown on stderr while it waits. If the
    store is unavailable, the command keeps retrying until the time limit, and the --stable period restarts.
    """
    if stable >= timeout:
        raise click.BadParameter("must be longer than --stable", param_hint="'--timeout'")
    form = form_of(settings)
    latest_records: list[dict[str, Any]] = []
    what = f"instances of {service_of(root)}{f' with the tag {tag}' if tag else ''}"
    changes = Changes("table", tag, to_stderr=True)

    stability, last_count = Stability(tag, stable), -1

    def on_change(instances: InstanceTable) -> None:
        nonlocal last_count
        changes.show(instances)
        latest_records[:] = records(instances, tag)
        if (count := _ready_count(latest_records)) != last_count:
            click.echo(f"{count} of {ready} {what} ready", err=True)
        last_count = count

    def on_outage(cause: str) -> None:
        nonlocal last_count
        last_count = -1  # the count is printed again when the store is back
        restart = "; the --stable period will start again" if stable else ""
        click.echo(f"no contact with the store ({cause}); retrying{restart}", err=True)

    waiter = Waiter(root, stability, on_change, on_outage)

    async def wait_until_ready(client: aio.Client) -> bool:
        try:
            async with asyncio.timeout(timeout):
                await waiter.wait(client, ready)
        except TimeoutError:
            return False
        return True

    is_ready = with_client(settings, wait_until_ready, anyway=True)
    if not is_ready and (waiter.outage or not waiter.has_listed):
        raise CommandFailed(
            f"after {timeout:g} s the state of the {what} is unknown: no contact with the store at "
            f"{', '.join(settings.endpoints)} ({waiter.outage or 'no response'}); check the store and --endpoints"
        )
    if form == "json":
        click.echo(json.dumps(latest_records, ensure_ascii=False))
    if is_ready:
        return
    for record in latest_records:
        if record["state"] != "ready":
            click.echo(_line(record), err=True)
    outcome = f"have stayed ready for {stable:g} s ({last_count} ready now)" if stable else "are ready"
    raise CommandFailed(f"after {timeout:g} s only {stability.stable_count} of {ready} {what} {outcome}")


@services.command(
    "shift",
    epilog="\b\nExamples:\n"
    "  kvctl services shift web --tag v2 --share 10%\n"
    "  kvctl services shift web --tag v2 --share 0%\n"
    "  kvctl services shift web --undo\n\n"
    "Guide: docs/tutorials/deploy.md.",
)
@click.argument("root", metavar="SERVICE", callback=_root)
@flag("--tag", "Tag that identifies the instances of the version.")
@flag(
    "--share",
    "Percentage of the service's requests that the tagged instances receive together.",
    type=PERCENT,
)
@switch("--undo", "Remove the traffic split, and distribute requests by instance weight only.")
@click.pass_obj
def shift(settings: Settings, root: bytes, tag: str, share: float | None, undo: bool) -> None:
    """Split traffic: send a percentage of a service's requests to one version, such as a canary.

    All routers apply the split immediately. The other instances receive the remaining requests and stay ready, so a
    rollback is just as fast. While only one side of the split has a ready instance, that side receives all requests.

    A service has one split, which this command replaces. It warns on stderr if instances that were excluded from
    traffic receive requests again, and if no instance has the tag.
    """
    if undo == bool(tag and share is not None) or (undo and (tag or share is not None)):
        raise click.UsageError("give --tag and --share, or --undo alone")
    service = service_of(root)

    after = None if share is None else Share(tag, share)

    async def do(client: aio.Client) -> tuple[list[Instance], Share | None]:
        # The read comes before the write, so that a failed read cannot make the command report an error after the split
        # has already changed.
        instances = [one for _, one in (await load(client, root))[0]]
        key = share_key(service)
        if after is None:
            replaced = next(iter((await client.delete(key, prev_kv=True)).prev_kvs), None)
        else:
            value = encode_share(after, time.time_ns() // 1_000_000)
            replaced = (await client.put(key, value, prev_kv=True)).prev_kv
        with contextlib.suppress(ValueError):  # routers ignore an invalid split as well
            return instances, decode_share(replaced.value) if replaced else None
        return instances, None

    instances, before = with_client(settings, do)
    if after is None:
        click.echo(f"{service}: requests are distributed by weight")
    elif any(tag in one.tags for one in instances if one.is_ready):
        click.echo(f"{service}: {after.percent:g}% for {tag}, {100 - after.percent:g}% for the others")
    else:
        click.echo(
            f"{service}: {after.percent:g}% for {tag}, once an instance with that tag is ready; none is ready yet"
        )
    for warning in shift_warnings(instances, before, after):
        click.echo(f"Warning: {warning}", err=True)


def service_of(root: bytes) -> str:
    """Returns the name of the service whose keys have this prefix."""
    return root.decode().removeprefix(ROOT).rstrip("/")


def _ready_count(found: Iterable[dict[str, Any]]) -> int:
    return sum(record["state"] == "ready" for record in found)


def form_of(settings: Settings) -> str:
    if settings.write_out not in ("simple", "table", "json"):
        raise CommandFailed("unsupported output format: expected simple, table or json", BAD_FEATURE)
    return "json" if settings.write_out == "json" else "table"


async def _follow_table(client: aio.Client, root: bytes, tag: str) -> None:
    from rich.live import Live

    with Live(auto_refresh=False) as screen:

        def on_change(instances: InstanceTable) -> None:
            screen.update(table_of(instances, tag, on_terminal=True), refresh=True)

        await follow(client, root, on_change)


class Changes:
    """Prints a line for each instance that has changed since the last call of show()."""

    def __init__(self, form: str, tag: str, *, to_stderr: bool = False) -> None:
        self._form = form
        self._tag = tag
        self._to_stderr = to_stderr
        self._known: dict[tuple[str, str], dict[str, Any]] = {}

    def show(self, instances: InstanceTable) -> None:
        found = records(instances, self._tag)
        for record in found:
            record.pop("share", None)  # the percentage changes whenever another instance changes
        known, self._known = self._known, {_name(one): one for one in found}
        changed = [record for name, record in self._known.items() if known.get(name) != record]
        gone = [{**known[name], "state": "gone"} for name in known.keys() - self._known.keys()]
        for record in [*changed, *sorted(gone, key=_name)]:
            if self._form == "json":
                text = json.dumps(record, ensure_ascii=False)
            else:
                text = f"{datetime.now(UTC).strftime('%H:%M:%S.%f')[:-3]}Z {_line(record)}"
            click.echo(text, err=self._to_stderr)


def _line(record: dict[str, Any]) -> str:
    reason = f": {record['reason']}" if record.get("reason") and record["state"] != "gone" else ""
    return " ".join((*_name(record), record["address"], record["state"])) + reason


def _name(record: dict[str, Any]) -> tuple[str, str]:
    return record["service"], record["instance"]


def records(instances: InstanceTable, tag: str = "") -> list[dict[str, Any]]:
    """Returns a record for each instance, or only for those with `tag`, sorted by service and ID. Instances that are
    marked as draining but are not announced come last; their tags are unknown."""
    by_service: dict[str, list[Instance]] = {}
    for _, instance in instances:
        by_service.setdefault(instance.service, []).append(instance)
    share_of: dict[bytes, float] = {}
    for service, members in by_service.items():
        share_of |= parts(members, instances.shares.get(service))
    announced = [
        {
            "service": instance.service,
            "instance": instance.id,
            "address": instance.address,
            "state": instance.state.value,
            "since_ms": instance.since_ms,
            "protocol": instance.protocol,
            "weight": instance.weight,
            "zone": instance.zone,
            "tags": list(instance.tags),
            "name": instance.name,
            "reason": "" if instance.is_serving else instance.answer,
            "share": round(100 * share_of.get(key, 0), 2),
        }
        for key, instance in instances
        if not tag or tag in instance.tags
    ]
    if tag:
        return sorted(announced, key=_name)
    absent = [
        {
            "service": key.split(b"/")[-2].decode(),
            "instance": id_from_key(key),
            "address": "",
            "state": ABSENT,
        }
        for key in instances.absent
    ]
    return [*sorted(announced, key=_name), *absent]


def cells(record: dict[str, Any]) -> dict[str, str]:
    """Returns the text of each column for one record."""
    since_ms, share = record.get("since_ms"), record.get("share")
    return {name: str(record.get(name, "")) for name in COLUMNS} | {
        "for": age(time.time() - since_ms / 1000) if since_ms else "",
        "tags": " ".join(record.get("tags", ())),
        "share": "" if share is None else f"{share:g}%",
    }


def table_of(instances: InstanceTable, tag: str = "", *, on_terminal: bool = False) -> Table:
    """Returns the table of instances. Cells are never truncated, because users copy addresses. On a terminal, columns
    with only empty or default values are omitted so that a row usually fits into 80 characters, and the reasons why
    instances are not ready appear below the table."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    rows = [cells(record) for record in records(instances, tag)]
    if not on_terminal:
        table, columns = Table(), list(COLUMNS)
    else:
        reasons = [
            " ".join((*_name(row), row["state"])) + f": {row['reason']}" for row in rows if row["reason"]
        ]
        columns = [name for name in COLUMNS if any(row[name] not in ("", DEFAULTS.get(name)) for row in rows)]
        if all(row["instance"].endswith(row["name"]) for row in rows):  # a default ID ends with the name
            columns = [name for name in columns if name != "name"]
        columns = [name for name in columns if name != "reason" and (name != "share" or instances.shares)]
        table = Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), caption_justify="left")
        table.caption = Text("\n".join(reasons)) if reasons else None
        widths = [max(len(name), *(len(row[name]) for row in rows)) for name in columns]
        table.min_width = sum(
            2 + (min(width, FOLDED_WIDTH) if name in FOLDED else width)
            for name, width in zip(columns, widths, strict=True)
        )
    for name in columns:
        table.add_column(name, overflow="fold", no_wrap=on_terminal and name not in FOLDED)
    for row in rows:
        table.add_row(
            *(
                Text(row[name], style=COLOURS.get(row[name], "") if name == "state" else "")
                for name in columns
            )
        )
    return table


def age(seconds: float) -> str:
    """Formats a duration in its two largest units, for example 1d9h."""
    left = max(0, int(seconds))
    parts = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, left = divmod(left, size)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts[:2]) or "0s"


def print_table(table: Table) -> None:
    from rich.console import Console

    console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH)
    least = table.min_width or 0
    if least > console.width:
        table.padding, table.min_width = 0, least - len(table.columns)
        table.width = max(table.min_width, console.width)  # the terminal wraps lines that are still too wide
    console.print(table if table.row_count else "nothing is announced", crop=False)


DRAIN_EXAMPLES = """\b
Examples:
  # Before maintenance:
  kvctl drain 10.0.0.5:8080

\b
  # A container, by its name:
  kvctl drain web/site-web-2

\b
  # Drain for ten minutes, then cancel the drain early:
  kvctl drain web/10.0.0.5:8080 --for 10m
  kvctl drain web/10.0.0.5:8080 --undo"""


@click.command("drain", cls=Command, epilog=DRAIN_EXAMPLES)
@click.argument("instance", metavar="[SERVICE/]INSTANCE")
@switch("--undo", "Send requests to the instance again.")
@flag("--for", "End the drain after this time.", to="for_s", type=DURATION, default=None)
@click.pass_obj
def drain(settings: Settings, instance: str, undo: bool, for_s: float | None) -> None:
    """Stop sending new requests to an instance until you run the command with --undo.

    INSTANCE is the instance's ID, or the name or address of its container. The drain overrides the state that
    the instance reports and survives its restarts. Requests in progress are finished.
    """
    if undo and for_s is not None:
        raise click.UsageError("--undo takes effect immediately: omit --for")
    if for_s is not None and for_s < 1:
        raise click.BadParameter("must be at least 1s", param_hint="'--for'")

    async def do(client: aio.Client) -> str:
        stored = (await client.get(ROOT.encode(), prefix=True)).kvs
        key, aliases = find_instance(instance, {kv.key: kv.value for kv in stored}, undo=undo)
        name = f"{key.split(b'/')[-2].decode()}/{id_from_key(key)}"
        if undo:
            result = await client.delete(drain_key(key))
            return f"{name}: gets new requests again" if result.deleted else f"{name}: was not draining"
        lease = (await client.lease_grant(round(for_s))).id if for_s is not None else 0
        await client.put(drain_key(key), drain_value(time.time_ns() // 1_000_000, aliases), lease=lease)
        end = f" for {for_s:g}s" if for_s is not None else f", until: kvctl drain {name} --undo"
        return f"{name}: drains{end}"

    click.echo(with_client(settings, do))
