"""kvctl discard-history, which completes the only kind of repair that loses data
(member/replication/repair.py)."""

import click

from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import Command, Settings, flag, takes
lazy from kvstore.backup import corrupt_history


@click.command(
    "discard-history", cls=Command, epilog="\b\nExample:\n  kvctl discard-history --data-dir /var/lib/kvstore"
)
@takes("")
@flag("--data-dir DIR", "Data directory of the stopped member.")
def discard_history(settings: Settings, data_dir: str) -> None:
    """Repair a single member whose history is corrupt, by keeping only the current keys.

    Run this when the member's log asks for it, and no backup has the history that you need. Afterwards, reads and
    watches of earlier revisions fail as after a compaction. If only the audit log is corrupt, only it is discarded."""
    if not data_dir:
        raise bad_arguments("--data-dir is required")

    try:
        corrupt_history.discard(data_dir)
    except corrupt_history.NotDiscarded as error:
        raise CommandFailed(str(error)) from None
    click.echo("Discarded the corrupt history. Start the member, and then save a new backup.")
