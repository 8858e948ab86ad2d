"""Keeps the secrets that a cluster has replaced in the files cluster.secret.ID, because older backups need them.

Operations raise OSError.
"""

import contextlib
from pathlib import Path

from kvstore.services.certificates.secret import Secret, read_secret
from kvstore.up import layout
from kvstore.up.files import HostFiles


def keep(files: HostFiles, secret: str) -> None:
    files.write(_name(secret), f"{secret}\n")


def replace_current(files: HostFiles, secret: str) -> None:
    """Writes cluster.secret, or removes it if `secret` is empty. Another secret in that file is kept, together with the
    archive's keys."""
    if (old := files.read(layout.CLUSTER_SECRET).strip()) not in ("", secret):
        for key in (old, *files.read(layout.ARCHIVE_KEY).split()):
            keep(files, key)
    if secret:
        files.write(layout.CLUSTER_SECRET, f"{secret}\n")
        files.remove(_name(secret))
    else:
        files.remove(layout.CLUSTER_SECRET)


def read_all(files: HostFiles) -> dict[Path, str]:
    """Returns the host's current secret and all that it has kept."""
    found = {}
    for path in sorted(files.path.glob(f"{layout.CLUSTER_SECRET}*")):
        with contextlib.suppress(ValueError):
            found[path] = read_secret(str(path)).password
    return found


def _name(secret: str) -> str:
    return f"{layout.CLUSTER_SECRET}.{Secret(secret).id}"
