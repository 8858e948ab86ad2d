"""kvctl diff and undo: compare two states, and revert the changes of some revisions."""

from collections.abc import Sequence

import click

from kvstore import client as aio
from kvstore.cli import review
from kvstore.cli.commands.history.revisions import changed_keys, readable_scope, revision_at
from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import INT64, MOMENT, Command, Parsed, Settings, flag, switch
from kvstore.cli.process import as_bytes
from kvstore.cli.progress import progress
from kvstore.cli.revision_list import format_revisions, parse_revisions
from kvstore.cli.run import explain, with_client
from kvstore.cli.system_keys import FLAG, SystemKeys, include_flag
from kvstore.cli.text import shown
lazy from kvstore.backup.guarded_writes import TOO_LARGE, Change, Leases, Outcome, denied_keys, write
lazy from kvstore.cli.signals import stopping

prefix_option = flag(
    "--prefix", "Only keys that start with this.  [default: all keys that the user may read]"
)


@click.command(
    "diff",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl diff --revision 1200 --prefix app/\n  kvctl diff --revision 1200 --revision 1250\n"
    "  kvctl diff --at 10m --prefix app/              # since ten minutes ago\n"
    "  kvctl diff --at 2026-12-20T14:00:00Z --at 2026-12-20T15:00:00Z",
)
@flag(
    "--revision",
    "Compare the state at this revision with the current state, or with a second one.",
    to="revisions",
    type=INT64,
    multiple=True,
)
@flag("--at", "Like --revision, for a time or an age such as 10m.", to="times", type=MOMENT, multiple=True)
@prefix_option
@click.pass_obj
def diff(settings: Settings, revisions: tuple[int, ...], times: tuple[int, ...], prefix: str) -> None:
    """Show the keys that differ between two states, with their old (-) and new (+) values."""
    if not 1 <= len(revisions) + len(times) <= 2:
        raise bad_arguments("diff command needs --revision or --at once or twice")
    if min(revisions, default=0) < 0:
        raise bad_arguments(f"invalid revision {min(revisions)}: a revision cannot be negative")
    settings.printer(fields=False, protobuf=False)

    async def compare(client: aio.Client) -> list[review.Difference]:
        scope = await readable_scope(client, as_bytes(prefix))
        states = [*revisions, *[await revision_at(client, scope, time) for time in times]]
        first, last = min(states), max(states) if len(states) > 1 else scope.revision
        changed = await changed_keys(client, scope, [range(first + 1, last + 1)], last)
        return [(key, change.before, change.after) for key, change in changed.items()]

    review.show(
        settings, [(key, old, new) for key, old, new in with_client(settings, compare) if _differ(old, new)]
    )


@click.command(
    "undo",
    cls=Command,
    context_settings={"allow_extra_args": True},  # The command rejects them itself, with a hint.
    epilog="\b\nExamples:\n  kvctl undo --revision 1234\n  kvctl undo --revision 1234 --prefix app/ --yes\n"
    "  kvctl undo --revision 1200-1250 --prefix app/   # all changes from 1200 to 1250\n"
    "  kvctl undo --revision 1234,1240 --skip-changed",
)
@flag(
    "--revision",
    "The revision to undo, or a list such as 7,9-12. Given twice: the first and the last of a range.",
    to="revision_flags",
    type=Parsed("revisions", parse_revisions),
    multiple=True,
)
@prefix_option
@switch("--skip-changed", "Skip keys that other revisions have changed since.")
@switch("--overwrite", "Also revert keys that other revisions have changed since.")
@include_flag
@switch("--yes", "Write without asking for confirmation.")
@click.pass_obj
def undo(
    settings: Settings,
    revision_flags: tuple[list[range], ...],
    prefix: str,
    skip_changed: bool,
    overwrite: bool,
    include_system_keys: bool,
    yes: bool,
) -> None:
    """Undo revisions: restore the previous values and leases of their keys, and delete the keys that they created.

    Shows the diff and asks for confirmation. By default, nothing is written if any of the keys has changed since.
    """
    _reject_arguments(click.get_current_context().args)
    revisions = _revisions(revision_flags)
    if skip_changed and overwrite:
        raise bad_arguments("--skip-changed and --overwrite are mutually exclusive")
    settings.printer(fields=False, protobuf=False)
    settings = review.with_password(settings)
    system_keys = SystemKeys(include_system_keys)
    changes = with_client(
        settings,
        lambda client: _plan(client, as_bytes(prefix), revisions, system_keys, skip_changed, overwrite),
    )
    review.show(settings, changes)
    if not changes:
        click.echo("Nothing to write.", err=True)
    elif yes or review.is_confirmed():
        with_client(settings, lambda client: _write_back(client, settings, changes))
    else:
        raise CommandFailed("canceled: nothing was written")


def _reject_arguments(arguments: Sequence[str]) -> None:
    """Raises UsageError if `undo` was given arguments, because it takes only flags."""
    if not arguments:
        return
    try:
        hint = f"did you mean undo --revision {format_revisions(parse_revisions(','.join(arguments)))}?"
    except ValueError:
        hint = "find the revision with `kvctl log`, and pass it with --revision"
    raise click.UsageError(f"Got unexpected extra argument ({' '.join(arguments)}); {hint}")


def _revisions(flag_values: Sequence[list[range]]) -> list[range]:
    """Returns the revisions that the --revision flags select. Raises CommandFailed."""
    # Two flags with one revision each are the ends of a range.
    if len(flag_values) == 2 and all(ranges[0].start == ranges[-1][-1] for ranges in flag_values):
        first, last = sorted(ranges[0].start for ranges in flag_values)
        flag_values = [[range(first, last + 1)]]
    # Revision 1 is the empty store, so the first change has revision 2.
    if len(flag_values) != 1 or flag_values[0][0].start < 2:
        raise bad_arguments(
            "undo command needs --revision with the revision of a change, or with a list such as 7,9-12"
        )
    return flag_values[0]


async def _plan(
    client: aio.Client,
    prefix: bytes,
    revisions: list[range],
    system_keys: SystemKeys,
    skip_changed: bool,
    overwrite: bool,
) -> list[Change]:
    """Returns the writes that revert the revisions. Raises CommandFailed for a conflict that no flag resolves."""
    scope = await readable_scope(client, prefix)
    by_key = await changed_keys(client, scope, revisions, max(scope.revision, revisions[-1][-1]))
    prefix_flag = f" --prefix {review.shell_word(prefix)}" if prefix else ""
    if not by_key:
        raise CommandFailed(
            f"revision {format_revisions(revisions)} changed none of the selected keys: "
            f"see `kvctl log --revision {revisions[0].start}{prefix_flag}`"
        )
    by_key = {key: states for key, states in by_key.items() if not system_keys.skips(key)}
    system_keys.check_remainder(bool(by_key))
    writes, expired_keys, leases = [], [], Leases(client)
    for key, states in by_key.items():
        if not _differ(states.before, states.after):
            continue  # for example, because an interrupted undo has already restored the key
        if states.before and await leases.has_expired(states.before.lease):
            expired_keys.append(key)
        else:
            writes.append(Change(key, states.after, states.before))
    denied = set(await denied_keys(client, writes))
    conflicts = [
        key for key, _, _ in writes if by_key[key].other_revision and not overwrite and key not in denied
    ]
    if conflicts and not skip_changed:
        if len(conflicts) > 1:
            review.list_keys("Other revisions have changed {} since:", conflicts)
        flags = f"--revision {format_revisions(revisions)}{prefix_flag}"
        if system_keys.include:
            flags += f" {FLAG}"
        raise CommandFailed(
            f"{shown(conflicts[0])} was changed again in revision {by_key[conflicts[0]].other_revision}, so nothing "
            f"was written. To undo that, too: {flags} --overwrite; to keep later changes: {flags} --skip-changed"
        )
    review.list_keys("Skipping {} that changed since:", conflicts)
    review.list_keys("Skipping {} whose previous lease has expired:", expired_keys)
    review.list_keys(
        "Skipping {} that the user may not write, or not attach to the previous lease:", sorted(denied)
    )
    skipped_keys = denied.union(conflicts)
    writes = [change for change in writes if change.key not in skipped_keys]
    if (expired_keys or denied) and not writes:
        raise CommandFailed("no key can be restored, and nothing was written")
    return writes


async def _write_back(client: aio.Client, settings: Settings, changes: Sequence[Change]) -> None:
    """Writes the changes. If some are not written, raises CommandFailed, which says how many keys were written."""
    outcome, problem = Outcome(), "interrupted"
    # A signal takes effect between transactions, so that the report is exact.
    async with stopping() as stop:
        with progress(of_bytes=False) as advance:

            def proceed() -> bool:
                advance("Writing", outcome.written, len(changes))
                return not stop.is_set()

            try:
                await write(client, changes, outcome, proceed, skip=False)
            except aio.ClientError as error:
                problem = explain(error, settings)
    revision_list = format_revisions(range(revision, revision + 1) for revision in outcome.revisions)
    if outcome.written == len(changes):
        click.echo(f"undone in revision{'s' * (len(outcome.revisions) > 1)} {revision_list}", err=True)
        return
    for key, reason in outcome.rejected.items():
        subject = review.abbreviated(key) if reason == TOO_LARGE else "a key"
        problem = f"cannot write {subject} because {reason}"
    state = (
        f"{outcome.written} of {len(changes)} keys were written" if revision_list else "nothing was written"
    )
    if outcome.unknown:
        state = f"{outcome.written} of {len(changes)} keys were written, and possibly {outcome.unknown} more"
    raise CommandFailed(
        f"{problem}; {state}. Repeating the command is safe", 128 + stop.received if stop.received else 1
    )


def _differ(one: aio.KeyValue | None, other: aio.KeyValue | None) -> bool:
    """Returns whether two states of a key differ in existence, value or lease."""
    return (one and (one.value, one.lease)) != (other and (other.value, other.lease))
