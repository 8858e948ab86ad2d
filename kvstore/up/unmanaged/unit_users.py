"""Gives the router's and the backup's systemd units their own users and certificates in an unmanaged cluster.

The certificates of the host's parts do not fit: that of the proxy can read and replace the sites' keys, and that of the
announcer can change routes. Every step can be repeated.
"""

import asyncio
import logging
import shutil
from pathlib import Path

from kvstore.certs.names import CertsError
from kvstore.client import Client, ClientError
from kvstore.hosts import users
from kvstore.hosts.grants import PRESETS
from kvstore.shared.certs_layout import CA_KEY
from kvstore.shared.path_checks import exists
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.kinds import ROOT_USER, Unmanaged, identify
from kvstore.up.unit_identities import UNIT_USERS
lazy from kvstore.certs.cluster import create_clients
lazy from kvstore.certs.directory import Directory
lazy from kvstore.up.unmanaged.certificates import VALIDITY

log = logging.getLogger(__name__)


class UnitUsers:
    """Creates what is missing, if this host has the CA's key and root's certificate. Other hosts need copies."""

    def __init__(self, files: HostFiles) -> None:
        self._files = files
        # A restored backup may lack the users of existing certificates, so they are checked after every start.
        self._has_users = False
        self._problem = ""

    async def provide(self) -> None:
        """Logs a failure once and does not raise it, because a host that runs no such unit is healthy anyway."""
        try:
            await self._provide()
        except (CertsError, ClientError, OSError, ValueError) as error:
            if self._problem != str(error):
                log.warning("cannot create the identities of the router's and the backup's units: %s", error)
            self._problem = str(error)

    async def _provide(self) -> None:
        path = self._files.path
        missing = [user for user in UNIT_USERS.values() if not exists(_directory(path, user))]
        if self._has_users and not missing:
            return
        root = _directory(path, ROOT_USER)
        can_issue = exists(root) and exists(path / layout.CERTS / CA_KEY)
        if not can_issue or not isinstance(identify(path), Unmanaged):
            return
        if not self._has_users:
            async with Client(self._files.endpoints(), certs_dir=root, wait_for_endpoints=False) as client:
                for preset, user in UNIT_USERS.items():
                    await _add_user(client, user, preset)
            self._has_users = True
        if missing:
            # Syncing the files must not delay the announcer's lease renewals.
            await asyncio.to_thread(_issue, path, missing)
            log.info("created the certificates of %s", ", ".join(missing))


async def revoke(client: Client, path: Path) -> None:
    """Revokes and deletes the certificates in a host's directory. Raises ClientError and OSError."""
    for user in UNIT_USERS.values():
        if exists(_directory(path, user)):
            labels = [f"clients/{user}"]
            await users.revoke(client, labels, users.issued_so_far_s(labels, await users.revoked(client)))
            shutil.rmtree(_directory(path, user))


def _directory(path: Path, user: str) -> Path:
    return path / layout.CERTS / "clients" / user


async def _add_user(client: Client, user: str, preset: str) -> None:
    """Adds a user with a role preset. If the user has that role, nothing is written, because any change to users or
    roles makes every client with a JWT log in again."""
    role = f"kvstore:{preset}"
    if user not in await client.users():
        await client.user_add(user, no_password=True)
    if role in await client.user_get(user):
        return
    if role not in await client.roles():
        await client.role_add(role)
    if not await client.role_get(role):  # An operator may have narrowed an existing role.
        for grant in PRESETS[preset]:
            await client.role_grant_permission(role, grant.kind, grant.key, prefix=grant.is_prefix)
    await client.user_grant_role(user, role)


def _issue(path: Path, names: list[str]) -> None:
    create_clients(Directory(path / layout.CERTS), names, VALIDITY)
