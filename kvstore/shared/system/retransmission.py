"""Makes TCP recover promptly from a short network outage."""

import contextlib
import socket
import sys

_TCP_THIN_LINEAR_TIMEOUTS = 16  # linux/tcp.h


def retransmit_evenly(sock: socket.socket) -> None:
    """Makes Linux space its first six retransmissions evenly while fewer than four packets are in flight. With the
    usual backoff, an outage of 0.7 s delays a lease renewal by 1.4 s."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # Unix sockets and some sandboxes lack the option.
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_THIN_LINEAR_TIMEOUTS, 1)


def retransmission_count(sock: socket.socket) -> int:
    """Returns how often Linux has retransmitted the oldest unacknowledged data, or 0 if that is unknown."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # Unix sockets lack the option.
            return sum(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)[2:3])  # tcpi_retransmits
    return 0
