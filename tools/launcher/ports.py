"""Allocates free ports on loopback."""

import errno
import random
import socket

FIRST_PORT, END_PORT, BLOCK_SIZE = 10_000, 32_000, 50
_claimed_ports: list[int] = []


def free_ports(count: int) -> list[int]:
    """Returns unused ports of 127.0.0.1.

    They are outside the kernel's range for outgoing connections, where a client could take the port before the server
    listens on it. Each process claims a block of ports until it exits, so that concurrent processes, such as the
    workers of a test run, never get the same port.
    """
    ports: list[int] = []
    while len(ports) < count:
        if not _claimed_ports:
            _claimed_ports.extend(_claim_block())
        port = _claimed_ports.pop()
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    return ports


def port_of(address: str) -> int:
    """Returns the port of a URL or of HOST:PORT."""
    return int(address.rpartition(":")[2])


def _claim_block() -> list[int]:
    """Returns the ports of a block that no other process has claimed, the highest first."""
    with open("/proc/sys/net/ipv4/ip_local_port_range") as file:
        first_outgoing = int(file.read().split()[0])
    starts = list(range(FIRST_PORT, min(END_PORT, first_outgoing) - BLOCK_SIZE + 1, BLOCK_SIZE))
    random.SystemRandom().shuffle(starts)
    for start in starts:
        # Only one process at a time can bind a name in the abstract namespace, and the name is freed when it exits.
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0kvstore-ports-{start}")
        except OSError:
            claim.close()
            continue
        claim.detach()  # keeps the descriptor open
        return list(range(start + BLOCK_SIZE - 1, start - 1, -1))
    raise OSError(
        errno.EADDRINUSE,
        "all blocks of test ports are claimed; stop the processes that hold them and try again",
    )
