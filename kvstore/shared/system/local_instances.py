"""The channel through which the announcer of `kvctl up` tells the proxy about instances that it cannot store.

The supervisor creates a pair of datagram sockets, which outlives both parts. Each datagram is "EXPIRY KEY VALUE", with
the key and value that the store would have. An empty VALUE retracts the instance. EXPIRY is a time.monotonic(), so that
a restarted proxy ignores old datagrams. See docs/development/decisions/0012-container-addresses.md.

The supervisor imports this module, so it imports little.
"""

import os
import socket

VARIABLE = "_KVSTORE_LOCAL_INSTANCES"
"""The environment variable with the descriptor of a part's end of the channel."""
DATAGRAM_BYTES_MAX = 1 << 17
WITHDRAWN = "withdrawn by this host's announcer"
"""The `answer` of a draining instance that stands for a withdrawal, and not for an operator's drain. This text
is part of the stored format, because the proxy, which may be of another release, compares it."""


def create() -> tuple[int, int]:
    """Returns the descriptors of the announcer's end and of the proxy's end."""
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.shutdown(socket.SHUT_WR)  # The proxy faces the internet, and the announcer has Docker's socket.
    return sender.detach(), receiver.detach()


def inherited() -> socket.socket | None:
    """Returns a new, non-blocking socket for this part's end, or None if the part has no channel."""
    if not (number := os.environ.get(VARIABLE)):
        return None
    os.set_inheritable(int(number), False)
    channel = socket.socket(fileno=os.dup(int(number)))
    channel.setblocking(False)
    return channel


def pack(expires_at: float, key: bytes, value: bytes | None) -> bytes:
    return b"%f %b %b" % (expires_at, key, value or b"")


def unpack(datagram: bytes) -> tuple[float, bytes, bytes | None]:
    """Returns the arguments of pack()."""
    expires_at, key, value = datagram.split(b" ", 2)
    return float(expires_at), key, value or None
