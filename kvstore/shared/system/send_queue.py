"""Inspects and discards the data that the kernel has yet to deliver on a TCP connection."""

import asyncio
import contextlib
import socket
import struct
import sys

# From struct tcp_info in linux/tcp.h: snd_mss, unacked, last_data_sent, last_ack_recv and notsent_bytes.
_TCP_INFO = struct.Struct("16xI4xI16xI8xI84xI")


def send_queue(transport: asyncio.BaseTransport | None) -> tuple[int, float]:
    """Returns an estimate of the undelivered bytes, and the seconds since the connection last delivered data. Returns
    zeros if they are unknown."""
    sock = None if transport is None else transport.get_extra_info("socket")
    if sock is not None and sys.platform == "linux":
        with contextlib.suppress(OSError, struct.error):  # Unix sockets and some sandboxes lack the fields.
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            segment_bytes, unacknowledged, sent_ms, acknowledged_ms, unsent_bytes = _TCP_INFO.unpack(info)
            # A retransmission is not progress, and neither is the acknowledgment of a window probe.
            return unsent_bytes + unacknowledged * segment_bytes, max(sent_ms, acknowledged_ms) / 1000
    return 0, 0.0


def reset(transport: asyncio.Transport) -> None:
    """Closes a connection and frees its send queue. After abort() alone, the kernel would keep trying to deliver it."""
    if (sock := transport.get_extra_info("socket")) is not None:
        with contextlib.suppress(OSError):  # The socket is closed already.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()
