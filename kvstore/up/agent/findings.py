"""Finds what needs the operator's attention although every part works: a backup that fails and a CA that expires."""

import contextlib
import os
import time
from pathlib import Path
from typing import Any

from kvstore.shared.certs_layout import CA_CERT
from kvstore.shared.part_details import MemberDetails
from kvstore.shared.system import units
from kvstore.transport.tls.der import first_to_expire
from kvstore.up.kinds import ANNOUNCER_USER, Host, Managed
from kvstore.up.unit_identities import unit_directory

EXPIRY_WARNING_S = 30 * 86_400
"""The time before the CA's expiry from which it is a problem, as in the console and the shipped alert."""


def backup_problem(member: dict[str, Any]) -> str:
    """Returns the problems of the archive and the snapshots. `member` is the supervisor's report on that part."""
    problems = [MemberDetails.from_json(member.get("details", {})).archive_problem]
    if (
        unit_directory()
        and os.path.exists(units.SNAPSHOT_FAILED)
        and units.is_enabled("kvstore-backup.timer")
    ):
        remedy = (
            "see `journalctl -u kvstore-backup`, and run `systemctl start kvstore-backup`"
            if member
            else "this host has no member, so disable kvstore-backup.timer here, and enable it on a member host"
        )
        problems.append(f"the last hourly snapshot failed: {remedy}")
    return "; ".join(filter(None, problems))


def ca_problem(host: Host) -> str:
    """Returns what to do if a CA that the host trusts has expired or expires soon, and otherwise ""."""
    with contextlib.suppress(OSError, ValueError):  # The parts report a file that they cannot use.
        expiry_s, _ = first_to_expire(Path(host.identity(ANNOUNCER_USER), CA_CERT).read_bytes())
        day, left_s = time.strftime("%Y-%m-%d", time.gmtime(expiry_s)), expiry_s - time.time()
        if left_s >= EXPIRY_WARNING_S:
            return ""
        event = f"the cluster's CA expires on {day}" if left_s > 0 else f"the cluster's CA expired on {day}"
        if not isinstance(host, Managed):
            return f"{event}: run `kvctl certs rotate-ca start` on the host that has its key"
        if left_s > 0:
            return f"{event}: run `kvctl certs rotate-ca` on a member host"
        return (
            f"{event}: if this host's clock is right, stop all member hosts, and run `kvctl host recover --new-ca` "
            "on one of them"
        )
    return ""
