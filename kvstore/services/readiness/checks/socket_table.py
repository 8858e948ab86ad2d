"""Reads a container's listening sockets from /proc, which needs no privilege if the container's process is visible."""

import contextlib
from pathlib import Path

from kvstore.services.readiness.checks.probe import Forwarding

ANY_IPV4 = "00000000"
"""The address 0.0.0.0 in the kernel's notation."""
PROC = Path("/proc")
_LISTEN = "0A"
_OWN_FILES = ("/etc/hostname", "/run/.containerenv")


def is_visible(forwarding: Forwarding) -> bool:
    """Returns whether the process that the engine has named belongs to the container.

    In another PID namespace or on another host, the same ID denotes an unrelated process. The proof is a file that the
    engine has mounted from a directory with the container's ID in its path.
    """
    try:
        mounts = (PROC / f"{forwarding.pid}/mountinfo").read_text(errors="replace")
    except OSError:
        return False
    return any(
        forwarding.container_id in source and mount_point in _OWN_FILES
        for source, mount_point in (line.split(" ")[3:5] for line in mounts.split("\n") if line)
    )


def listening_addresses(forwarding: Forwarding, port: int) -> set[str] | None:
    """Returns the addresses on which the container listens at `port`, in the kernel's notation, or None if unknown."""
    if not is_visible(forwarding):
        return None
    try:
        addresses = _read_table(PROC / f"{forwarding.pid}/net/tcp", port)
        if ANY_IPV4 not in addresses:
            with contextlib.suppress(FileNotFoundError):  # The kernel may lack IPv6.
                addresses |= _read_table(PROC / f"{forwarding.pid}/net/tcp6", port)
    except OSError:
        return None
    return addresses


def _read_table(path: Path, port: int) -> set[str]:
    addresses = set()
    with path.open() as table:
        table.readline()
        for line in table:
            _, local, _, state, *_ = line.split()
            if state != _LISTEN:  # Listeners come first, and thousands of connections may follow.
                break
            address, _, local_port = local.partition(":")
            if int(local_port, 16) == port:
                addresses.add(address)
    return addresses
