"""Shares some of the host's identities with the other systemd units, which cannot read the directory of `kvctl up`.

Each identity is mirrored in /run/kvstore-up/USER, which only the group kvstore-USER can enter. The mirror includes a
context, so the units follow new endpoints and certificates without a restart.
"""

import functools
import grp
import logging
import os
import shutil
from pathlib import Path

from kvstore.client.tls import CLIENT_FILES
from kvstore.shared.path_checks import exists
from kvstore.shared.system.durable import write_file
from kvstore.shared.system.units import EXTERNAL_MARKER, IDENTITIES
from kvstore.up import layout
from kvstore.up.kinds import Managed, identify

USERS = ("announcer", "router", "backup")
UNIT_USERS = {"router": "unit-router", "backup": "unit-backup"}
"""The users of an unmanaged cluster that exist only for the units, by role preset. Their names differ from the presets'
because an operator may have given users of those names more rights."""
_CONTEXT = "current-context: up\ncontexts:\n  up:\n    endpoints: '{endpoints}'\n    certs-dir: {mirror}\n"

log = logging.getLogger(__name__)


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
    skips a user whose group does not exist or cannot be given the mirror. Raises OSError."""
    if not (runtime_directory := unit_directory()):
        return
    is_managed = isinstance(identify(directory), Managed)
    for user in USERS:
        identity = directory / layout.IDENTITY / user if is_managed else _unmanaged_identity(directory, user)
        mirror = runtime_directory / user
        if identity is None or not all(exists(identity / name) for name in CLIENT_FILES):
            shutil.rmtree(mirror, ignore_errors=True)
            continue
        endpoints = (directory / "endpoints").read_text().strip()
        contents = {name: (identity / name).read_bytes() for name in CLIENT_FILES}
        contents["kvctl.yaml"] = _CONTEXT.format(endpoints=endpoints, mirror=mirror).encode()
        # The units of an unmanaged host may name a context of their own, which this variable would override. Without
        # the variable, kvctl selects the mirror only if nothing else is configured.
        contents["client.env"] = f"KVCTL_CONFIG={mirror}/kvctl.yaml\n".encode() if is_managed else b""
        try:
            _update(mirror, contents, grp.getgrnam(f"kvstore-{user}").gr_gid)
        except KeyError:
            pass
        except PermissionError:  # A hardened unit must keep running, and may not need the other units.
            _warn_of_missing_capability()


@functools.cache
def _warn_of_missing_capability() -> None:
    log.warning(
        "cannot provide the identities of the other units: kvstore-up.service needs CAP_CHOWN for that"
    )


def _unmanaged_identity(directory: Path, user: str) -> Path | None:
    """Returns the certificate directory that an unmanaged host shares with a unit, or None if it must share none."""
    # Until the setup has enabled authentication, every certificate has full access.
    if exists(directory / layout.SETUP_MARKER):
        return None
    if user == "backup" and not exists(directory / layout.MEMBER_DATA):
        return None
    return directory / layout.CERTS / "clients" / UNIT_USERS.get(user, user)


def _update(mirror: Path, contents: dict[str, bytes], group_id: int) -> None:
    mirror.mkdir(mode=0o700, exist_ok=True)
    os.chown(mirror, -1, group_id)
    mirror.chmod(0o750)
    for name, content in contents.items():
        path = mirror / name
        if not exists(path) or path.read_bytes() != content:
            write_file(path, content, mode=0o644)
