"""Keeps an archive off the disk that lies under the mount point of a missing volume."""

from __future__ import annotations

import errno
import os
import time
from pathlib import Path

_POLL_S = 1.0


def require_mounted(path: str, table: str = "/etc/fstab") -> None:
    """Raises OSError if the path is on a volume that is listed in the table, but is not mounted."""
    try:
        lines = Path(table).read_text(errors="replace").splitlines()
    except OSError:
        return
    real_path = Path(os.path.realpath(path))
    for line in lines:
        fields = line.split()
        # ismount() cannot recognize a bind mount within one file system.
        if len(fields) < 4 or fields[0].startswith("#") or {"bind", "rbind"} & set(fields[3].split(",")):
            continue
        mount_point = fields[1].replace("\\040", " ")
        if real_path.is_relative_to(mount_point) and not os.path.ismount(mount_point):
            raise OSError(errno.ENODEV, f"the volume {mount_point} of {table} is not mounted", path)


def wait_until_mounted(path: str) -> None:
    while True:
        try:
            return require_mounted(path)
        except OSError:
            time.sleep(_POLL_S)


def create_root(path: str) -> None:
    """Creates the root directory of an archive, unless it exists. Raises OSError."""
    require_mounted(path)
    os.makedirs(path, mode=0o700, exist_ok=True)
