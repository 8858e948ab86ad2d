"""kvctl history and log: who changed which key, when and how."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
lazy import asyncio

import click

from kvstore import client as aio
from kvstore.cli.commands.history.change_filter import Addresses, AuthorFilter, who
from kvstore.cli.commands.history.revisions import Scope, pages, readable_scope
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import INT64, MOMENT, Command, Parsed, Settings, flag, switch, takes
from kvstore.cli.process import as_bytes
from kvstore.cli.revision_list import format_revisions
from kvstore.cli.run import with_client, write
from kvstore.cli.text import shown
from kvstore.cli.times import format_time
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import changes_pb2 as changes_pb

LOGIN_HINT = (
    "--user is a filter here: log in with KVCTL_USER=NAME:PASSWORD, or with --user before the command"
)
DEFAULT_LIMIT = 100
"""The number of changes that `kvctl log` shows without --since and --limit."""
HISTORY_HEADER = ("REVISION", "TIME", "WHO", "CALL", "VALUE")
LOG_HEADER = ("REVISION", "TIME", "WHO", "CALL", "KEY")


@click.command(
    "history",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl history app/db\n"
    "  kvctl get app/db --rev 12            # the full value at a revision",
)
@takes("KEY", "history command needs one key as its argument")
def history(settings: Settings, name: str) -> None:
    """Show all versions of KEY, oldest first: when each was written or deleted, and by whom.

    Compacted versions are still listed, but without their values.
    """
    printer = settings.printer(fields=False, protobuf=False)
    key = as_bytes(name)
    versions = with_client(settings, lambda client: _versions(client, key))
    if settings.write_out == "json":
        write(printer.message(changes_pb.ChangesVersionsResponse(versions=versions)))
    elif versions:
        table = Columns(HISTORY_HEADER)
        table.write([*_common_cells(version.change), _value(version)] for version in versions)
    else:
        click.echo(f"no changes are recorded for {shown(key)}", err=True)


async def _versions(client: aio.Client, key: bytes) -> list[changes_pb.Version]:
    """Returns the stored versions of a key and the compacted versions that the audit log still lists, oldest first."""
    versions: list[changes_pb.Version] = []
    request = changes_pb.ChangesVersionsRequest(key=key)
    while True:
        page = await client.caller.read(methods.CHANGES_VERSIONS, request)
        versions += page.versions
        if versions:
            request.max_revision = versions[-1].change.revision - 1
        if not page.more:
            break
    log_request = changes_pb.ChangesListRequest(key=key, max_revision=request.max_revision)
    # The audit log is searched even if the oldest version created the key: the key may have existed before.
    log_result = await _search(client, log_request, AuthorFilter(), 0)
    versions += [changes_pb.Version(change=change) for change in reversed(log_result.changes)]
    if page.compacted:
        log_result.explain()
    return versions[::-1]


class LogCommand(Command):
    """The command `kvctl log`, whose --user is a filter. To log in, --user must come before the command name."""

    def add_flags(self, *, hidden: bool) -> None:
        super().add_flags(hidden=hidden)
        self.params = [param for param in self.params if param.name != "user"]


@click.command(
    "log",
    cls=LogCommand,
    epilog="\b\nExamples:\n  kvctl log --since 10m --prefix app/\n"
    "  kvctl log --user deploy --since 2026-12-20T14:00:00Z\n"
    "  kvctl log -f --prefix app/ -w json\n"
    "  KVCTL_USER=root:PASSWORD kvctl log --user deploy  # log in, and show what deploy did",
)
@flag("--prefix", "Only keys that start with this.  [default: all keys that the user may read]")
@flag("--since", "Only changes at or after this time, or within an age such as 10m or 7d.", type=MOMENT)
@flag("--until", "Only changes at or before this time.", type=MOMENT)
@flag("--user NAME", "Only changes by this user or certificate, as the WHO column shows it.", to="author")
@flag(
    "--address",
    "Only changes from this IP address or network, from localhost, or from unix.",
    type=Parsed("address", Addresses.parse),
)
@flag("--revision", "Only changes in or after this revision.", type=INT64, default=0)
@flag(
    "--limit", "Only this many of the newest changes.  [default: 100 without --since]", type=INT64, default=0
)
@switch("-f --follow", "Keep printing new changes as they happen.")
@click.pass_obj
def log(
    settings: Settings,
    prefix: str,
    since: int | None,
    until: int | None,
    author: str,
    address: Addresses | None,
    revision: int,
    limit: int,
    follow: bool,
) -> None:
    """Show who changed which key, when and how, oldest first."""
    if follow and until is not None:
        raise bad_arguments("--follow and --until are mutually exclusive")
    if limit < 0:
        raise bad_arguments(f"invalid limit {limit}: expected a positive number")
    if since is not None and until is not None and since > until:
        raise bad_arguments(f"--since ({format_time(since)}) is later than --until ({format_time(until)})")
    printer = settings.printer(fields=False, protobuf=False)
    authors, table = AuthorFilter(author, address), Columns(LOG_HEADER)
    # Certificate names such as system:node:a also contain colons, so the hint that --user may be a misplaced login is
    # shown only if the search fails or finds nothing.
    may_be_login = ":" in author and not settings.user

    def show(changes: Sequence[changes_pb.Change]) -> None:
        if settings.write_out == "json":
            write(printer.message(changes_pb.ChangesListResponse(changes=changes)))
        elif changes:
            table.write([*_common_cells(change), _key(change)] for change in changes)

    async def run(client: aio.Client) -> None:
        scope = await readable_scope(client, as_bytes(prefix))
        request = scope.request()
        request.min_revision, request.max_revision = revision, scope.revision
        request.since_ms, request.until_ms = since or 0, until or 0
        authors.narrow(request)
        max_changes = limit or (0 if since or revision else DEFAULT_LIMIT)
        request.limit = 0 if author or address or not max_changes else min(max_changes, 2**31) + 1
        result = await _search(client, request, authors, max_changes)
        request.limit = 0
        if result.changes or not follow:
            show(result.changes)
        if not result.changes and not follow:
            click.echo("No changes match." + f" {LOGIN_HINT}." * may_be_login, err=True)
        result.explain()
        if follow:
            await _follow(client, scope, request, authors, show)

    try:
        with_client(settings, run, long_running=follow)
    except CommandFailed as failure:
        if not may_be_login:
            raise
        raise CommandFailed(f"{failure.message} ({LOGIN_HINT})", failure.status) from None


@dataclass
class SearchResult:
    """The result of a search in the audit log."""

    changes: list[changes_pb.Change] = field(default_factory=list)
    """The oldest change comes first."""
    is_truncated: bool = False
    unlogged: list[range] = field(default_factory=list)
    """The revisions for which the audit log has no entries."""

    def explain(self) -> None:
        """Prints on stderr why the result may be incomplete."""
        if self.is_truncated:
            click.echo(
                f"Only the newest changes are shown (limit {len(self.changes)}). For older ones, raise --limit, "
                "or use --since or --revision without --limit.",
                err=True,
            )
        if self.unlogged:
            revision_list = format_revisions(self.unlogged)
            plural = "" if revision_list.isdigit() else "s"
            click.echo(f"The audit log has no entries for revision{plural} {revision_list}.", err=True)


async def _search(
    client: aio.Client, request: changes_pb.ChangesListRequest, authors: AuthorFilter, limit: int
) -> SearchResult:
    """Returns the newest matching changes. A limit of 0 returns all of them."""
    changes: list[changes_pb.Change] = []
    unlogged: list[range] = []
    async for page in pages(client, request):
        changes += filter(authors.matches, page.changes)
        unlogged += [range(gap.first, gap.last + 1) for gap in page.unlogged]
        if 0 < limit < len(changes):
            oldest = changes[limit - 1].revision
            return SearchResult(
                changes[limit - 1 :: -1], True, [gap for gap in unlogged if gap.start > oldest]
            )
    return SearchResult(changes[::-1], False, unlogged)


async def _follow(
    client: aio.Client,
    scope: Scope,
    request: changes_pb.ChangesListRequest,
    authors: AuthorFilter,
    show: Callable[[Sequence[changes_pb.Change]], None],
) -> None:
    """Shows each change after `scope.revision` once, in order, until a watch or a request fails."""
    search_lock, min_revision = asyncio.Lock(), request.min_revision

    async def watch_range(key: bytes, range_end: bytes) -> None:
        async with client.watch(key, range_end=range_end, start_revision=scope.revision + 1) as watch:
            async for batch in watch:
                async with search_lock:  # each search covers all ranges
                    if batch.revision > request.max_revision:
                        request.min_revision = max(min_revision, request.max_revision + 1)
                        request.max_revision = batch.revision
                        if changes := (await _search(client, request, authors, 0)).changes:
                            show(changes)

    watches = [asyncio.create_task(watch_range(*key_range)) for key_range in scope.ranges]
    try:
        await asyncio.gather(*watches)
    finally:
        for task in watches:
            task.cancel()
        await asyncio.gather(*watches, return_exceptions=True)


def _common_cells(change: changes_pb.Change) -> list[str]:
    """Returns the leading columns, which `kvctl history` and `kvctl log` have in common."""
    time = format_time(change.at_ms) if change.at_ms else "-"
    return [str(change.revision), time, who(change), shown(change.call.encode() or b"-")]


def _key(change: changes_pb.Change) -> str:
    return shown(change.key) + (" (deleted)" if change.deleted else "")


def _value(version: changes_pb.Version) -> str:
    if version.change.deleted:
        return "(deleted)"
    return shown(version.kv.value) if version.HasField("kv") else "(compacted)"


class Columns:
    """Prints rows under a header. Columns widen as needed, so that rows can be printed as they arrive."""

    def __init__(self, head: Sequence[str]) -> None:
        self._head: Sequence[str] | None = head
        self._widths = [len(cell) for cell in head]

    def write(self, rows: Iterable[Sequence[str]]) -> None:
        all_rows = list(rows)
        self._widths = [max([width, *map(len, column)]) for *column, width in zip(*all_rows, self._widths)]
        if self._head is not None:
            all_rows, self._head = [self._head, *all_rows], None
        lines = ["  ".join(map(str.ljust, row, self._widths)).rstrip() + "\n" for row in all_rows]
        write("".join(lines).encode("utf-8", "surrogateescape"))
