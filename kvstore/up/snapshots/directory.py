"""Lists the snapshots in their directory. Functions raise OSError."""

import os

from kvstore.up.snapshots.retention import NAME, Saved


def saved_in(path: str) -> list[Saved]:
    """Returns the snapshots, oldest first. A directory that does not exist has none."""
    try:
        with os.scandir(path) as entries:
            found = [(entry.name, entry.stat()) for entry in entries if NAME.fullmatch(entry.name)]
    except FileNotFoundError:
        return []
    return sorted(Saved(name, status.st_size, status.st_mtime) for name, status in found)
