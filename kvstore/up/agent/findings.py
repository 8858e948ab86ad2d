"""Finds what needs the operator's attention although every part works: a backup that fails and a CA that expires."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import Any

from kvstore.shared.certs_layout import CA_CERT
from kvstore.transport.tls.der import first_to_expire
from kvstore.up.kinds import ANNOUNCER_USER, Host, Managed

EXPIRY_WARNING_S = 30 * 86_400
"""The time before the CA's expiry from which it is a problem, as in the console and the shipped alert."""


def backup_problem(member: dict[str, Any]) -> str:
    """Returns what the member has reported about its archive. `member` is the supervisor's report on that part."""
    return str(member.get("details", {}).get("archive_problem", ""))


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
