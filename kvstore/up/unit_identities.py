"""Shares some of the host's identities with the other systemd units, which cannot read the directory of `kvctl up`.

Each identity is mirrored in /run/kvstore-up/USER, which only the group kvstore-USER can enter. The mirror includes a
context, so the units follow new endpoints and certificates without a restart.
"""

from __future__ import annotations

import contextlib
import grp
import os
import shutil
from pathlib import Path

from kvstore.client.tls import CLIENT_FILES
from kvstore.shared.system.durable import write_file
from kvstore.shared.system.units import EXTERNAL_MARKER, IDENTITIES

USERS = ("announcer", "router", "backup")
_CONTEXT = "current-context: up\ncontexts:\n  up:\n    endpoints: '{endpoints}'\n    certs-dir: {mirror}\n"


def unit_directory() -> Path | None:
    """Returns the directory of the mirrors, or None outside kvstore-up.service."""
    path = Path(os.environ.get("RUNTIME_DIRECTORY", ""))
    return path if path.name == IDENTITIES.name else None


def mark_external(is_external: bool) -> None:
    """Tells the other units whether they would wait for their identities in vain. Raises OSError."""
    if runtime_directory := unit_directory():
        if is_external:
            (runtime_directory / EXTERNAL_MARKER).touch()
        else:
            (runtime_directory / EXTERNAL_MARKER).unlink(missing_ok=True)


def publish(directory: Path) -> None:
    """Makes the mirrors equal to the identities in a host's directory. It does nothing outside kvstore-up.service, and
    skips a user whose group does not exist. Raises OSError."""
    if not (runtime_directory := unit_directory()):
        return
    for user in USERS:
        identity, mirror = directory / "identity" / user, runtime_directory / user
        if not all((identity / name).exists() for name in CLIENT_FILES):
            shutil.rmtree(mirror, ignore_errors=True)
            continue
        endpoints = (directory / "endpoints").read_text().strip()
        contents = {name: (identity / name).read_bytes() for name in CLIENT_FILES}
        contents["kvctl.yaml"] = _CONTEXT.format(endpoints=endpoints, mirror=mirror).encode()
        contents["client.env"] = f"KVCTL_CONFIG={mirror}/kvctl.yaml\n".encode()
        with contextlib.suppress(KeyError):
            _update(mirror, contents, grp.getgrnam(f"kvstore-{user}").gr_gid)


def _update(mirror: Path, contents: dict[str, bytes], group_id: int) -> None:
    mirror.mkdir(mode=0o700, exist_ok=True)
    os.chown(mirror, -1, group_id)
    mirror.chmod(0o750)
    for name, content in contents.items():
        path = mirror / name
        if not path.exists() or path.read_bytes() != content:
            write_file(path, content, mode=0o644)
