"""Finds the identity that kvstore-up.service provides for a systemd unit or an announcer without a configuration."""

import os
import stat
import time
lazy import asyncio

import click

from kvstore.cli.failures import CommandFailed
from kvstore.client.rpc.sources import Fallback, Source, context_source, followed
from kvstore.shared.path_checks import exists
from kvstore.shared.system import units
lazy from kvstore.client import Client, Unreachable

WAIT_S = 20.0
"""The seconds until the unit exits, which is before its watchdog fires, and too seldom for systemd's start limit."""
_COPY = " (an unmanaged host without the CA's key needs a copy of certs/clients/unit-{})"
_CONDITIONS = {"router": _COPY.format("router"), "backup": " on a member host" + _COPY.format("backup")}


def wait_for_identity(user: str) -> None:
    """Points KVCTL_CONFIG to the user's identity, unless kvstore-up does not supply the identities of this host. Raises
    CommandFailed."""
    if not (exists(units.IDENTITIES) or units.is_enabled("kvstore-up.service")):
        return
    mirror, deadline = units.IDENTITIES / user, None
    while not os.path.exists(mirror / "client.env"):  # This file is written last.
        if exists(units.IDENTITIES / units.EXTERNAL_MARKER):
            return
        if deadline is None:
            deadline = time.monotonic() + WAIT_S
            click.echo(f"waiting for kvstore-up to provide the identity {mirror}", err=True)
        if time.monotonic() >= deadline:
            raise CommandFailed(
                f"the identity {mirror} is missing: kvstore-up provides it once it runs{_CONDITIONS.get(user, '')}; "
                "see `kvctl status` and `journalctl -u kvstore-up`, or set KVCTL_ENDPOINTS in /etc/kvstore/kvctl.env "
                "to use another cluster"
            )
        time.sleep(0.2)
    os.environ["KVCTL_CONFIG"] = str(mirror / "kvctl.yaml")


def until_identity(default: tuple[str, ...], user: str) -> tuple[str, ...]:
    """Returns the default endpoints, whose clients also try the user's identity as soon as it can be read, and stay
    with the cluster that responds first. The process neither waits nor restarts for the identity."""
    # A backup ends soon, and must come from one cluster.
    if user == "backup":
        return default
    # If a standalone member and kvstore-up both run on this host, chance must not decide between them.
    if os.path.exists(units.IDENTITIES / user) and _responds(default):
        return default
    return followed(default, Fallback(default, _Search(user).find))


class _Search:
    """Looks for a user's identity, and says once how to get access if this process may not read it."""

    def __init__(self, user: str) -> None:
        self._user, self._mirror = user, units.IDENTITIES / user
        self._has_warned = False

    def find(self) -> Source | None:
        if os.path.exists(units.IDENTITIES / units.EXTERNAL_MARKER):
            return None
        if os.path.exists(self._mirror / "client.env"):
            return context_source(str(self._mirror / "kvctl.yaml"), "up", {})
        if not self._has_warned and self._is_denied():
            self._has_warned, group = True, f"kvstore-{self._user}"
            click.echo(
                f"Warning: this user has no context, and may not read the identity {self._mirror}: add "
                f"SupplementaryGroups={group} to its systemd unit, or add the user to the group {group}",
                err=True,
            )
        return None

    def _is_denied(self) -> bool:
        try:
            # kvstore-up opens a new directory to its group only after it has created it.
            is_open_to_group = bool(self._mirror.stat().st_mode & stat.S_IXGRP)
        except OSError:
            return False
        return is_open_to_group and not os.access(self._mirror, os.X_OK)


def _responds(endpoints: tuple[str, ...]) -> bool:
    """Returns whether a server accepts a connection without TLS, which the member of `kvctl up` never does."""

    async def connect() -> None:
        async with Client(endpoints) as client:
            await client.caller.connect(client.caller.choice.pinned, client.caller.settings.dial_timeout_s)

    try:
        asyncio.run(connect())
    except Unreachable:
        return False
    return True
