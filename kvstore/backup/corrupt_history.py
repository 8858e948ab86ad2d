"""Discards the corrupt key history of a stopped member.

The member has already prepared a copy of its database without that history. This module installs the copy.
"""

import os

from kvstore.member.replication import repair
from kvstore.member.settings.data_dir import DataDirError, acquire
from kvstore.member.state.storage.snapshot import BadSnapshot


class NotDiscarded(Exception):
    """The data directory is unchanged. The message says why."""


def discard(data_dir: str) -> None:
    """Replaces the database in a data directory. Raises NotDiscarded and OSError."""
    if "member" not in os.listdir(data_dir):
        raise NotDiscarded(f"{data_dir} is not a data directory")
    try:
        directory = acquire(data_dir)
        try:
            is_done = repair.discard_history(directory.db)
        finally:
            os.close(directory.lock_fd)
    except (DataDirError, BadSnapshot) as error:
        raise NotDiscarded(str(error)) from None
    if not is_done:
        raise NotDiscarded(
            f"nothing was discarded, because the member in {data_dir} has not asked for it. Start the member: it "
            "checks its database, and names this command if it cannot keep its history"
        )
