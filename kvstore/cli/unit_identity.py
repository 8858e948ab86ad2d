"""Makes a systemd unit wait for its identity from kvstore-up.service, instead of dialing the default endpoint."""

from __future__ import annotations

import os
import time

import click

from kvstore.cli.failures import CommandFailed
from kvstore.shared.system import units

WAIT_S = 20.0
"""The seconds until the unit exits, which is before its watchdog fires, and too seldom for systemd's start limit."""


def wait_for_identity(user: str) -> None:
    """Points KVCTL_CONFIG to the user's identity, unless kvstore-up does not supply the identities of this host. Raises
    CommandFailed."""
    if not (units.IDENTITIES.exists() or units.is_enabled("kvstore-up.service")):
        return
    mirror, deadline = units.IDENTITIES / user, None
    while not os.path.exists(mirror / "client.env"):  # This file is written last.
        if (units.IDENTITIES / units.EXTERNAL_MARKER).exists():
            return
        if deadline is None:
            deadline = time.monotonic() + WAIT_S
            click.echo(f"waiting for kvstore-up to provide the identity {mirror}", err=True)
        if time.monotonic() >= deadline:
            raise CommandFailed(
                f"the identity {mirror} is missing: kvstore-up provides it once it runs on a managed "
                f"{'member ' if user == 'backup' else ''}host; see `kvctl status`, or set KVCTL_ENDPOINTS in "
                "/etc/kvstore/kvctl.env to use another cluster"
            )
        time.sleep(0.2)
    os.environ["KVCTL_CONFIG"] = str(mirror / "kvctl.yaml")
