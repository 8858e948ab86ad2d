"""The flags that select a state in an archive, shared by `snapshot restore` and the `archive` commands."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from kvstore.catalog.instance import format_time
from kvstore.cli.failures import bad_arguments
from kvstore.cli.options import MOMENT, all_of, flag
lazy from kvstore.backup import archive as archives
lazy from kvstore.backup.point_in_time import Moment, Position

if TYPE_CHECKING:
    from kvstore.backup.point_in_time import ResolvedTarget

history_flag = flag(
    "--history ID", "The history to use if the archive has several; a unique prefix is enough."
)
key_flag = flag(
    "--archive-key-file FILE",
    "Key file for an encrypted archive; can be repeated.",
    multiple=True,
    default=(),
)
target_flags = all_of(
    flag(
        "--at",
        "The state just before this time: a timestamp such as 2026-12-20T14:03:10Z, or an age such as 10m.  "
        "[default: the newest state]",
        type=MOMENT,
    ),
    flag("--revision N", "The last state that had this revision.", type=click.IntRange(min=1)),
    flag(
        "--before-revision N",
        "The state just before the change with this revision, as shown by `kvctl log`.",
        type=click.IntRange(min=2),
    ),
    flag(
        "--position POSITION",
        "The state at this log position, as printed by an earlier restore.",
        default=None,
    ),
    history_flag,
    key_flag,
)
TARGET_FLAGS = ("at", "revision", "before_revision", "position", "history", "archive_key_file")


def temp_dir_flag(default: str) -> Callable[[Any], Any]:
    """Returns the decorator for --temp-dir. `default` describes the directory that is used without the flag."""
    return flag(
        "--temp-dir DIR",
        f"The directory for temporary, unencrypted copies of the database.  [default: {default}]",
        type=click.Path(exists=True, file_okay=False, writable=True),
    )


def open_archive(url: str, history: str, key_files: Sequence[str] = ()) -> archives.Archive:
    """Returns an archive that reports its retries on stderr, once for each reason."""
    reasons = set[str]()

    def on_retry(reason: str) -> None:
        if reason not in reasons:
            reasons.add(reason)
            click.echo(f"Retrying: {reason}", err=True)

    return archives.Archive(url, key_files, history, on_retry)


def target(url: str, flags: dict[str, Any]) -> Moment:
    """Removes the values of `target_flags` from `flags`, and returns the state that they select."""
    at_ms, revision, before_revision, position, history, key_files = map(flags.pop, TARGET_FLAGS)
    if sum(value is not None for value in (at_ms, revision, before_revision, position)) > 1:
        raise bad_arguments("--at, --revision, --before-revision and --position are mutually exclusive")
    if before_revision is not None:
        revision = before_revision - 1
    try:
        position = None if position is None else Position.parse(position)
    except ValueError as error:
        raise bad_arguments(str(error)) from None
    return Moment(open_archive(url, history, key_files), at_ms, revision, position)


def describe(state: ResolvedTarget) -> list[str]:
    """Returns the lines that tell the user which state was read from the archive."""
    return [
        f"history {state.position.history} ({state.name}), position {state.position}",
        f"revision {state.revision}, last changed at {format_time(state.time_ms)}",
        *(f"warning: {warning}; other files were used instead" for warning in state.warnings),
    ]
