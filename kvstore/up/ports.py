"""Opens the proxy's ports, and keeps them open across restarts in systemd's file descriptor store.

Unlike a socket unit, the store needs no second copy of the addresses, so the flags alone decide where the proxy
listens.
"""

import contextlib
import errno
import os
import socket
import time
from collections.abc import Mapping, Sequence

from kvstore.catalog.instance import join_address
from kvstore.shared.system import listening, sd_notify

RELEASE_S = 2.0
"""How long systemd may take to close a socket that is no longer needed."""
HTTPS = (listening.ALL_ADDRESSES, 443)
STATUS = "status_listen"
_FIRST_DESCRIPTOR = 3  # see sd_listen_fds(3)

Addresses = Mapping[str, Sequence[tuple[str, int]]]


def open_ports(addresses: Addresses, takes_over: bool, optional: str = "") -> dict[str, list[socket.socket]]:
    """Returns the sockets for the hosts and ports of each flag, also on addresses that the host does not have yet. The
    `optional` flag gets no sockets if it fails. Raises OSError, with a description as its file name."""
    stored, deadline = _stored(), 0.0
    sockets: dict[str, list[socket.socket]] = {}
    for flag, wanted in addresses.items():
        while flag not in sockets:
            try:
                sockets[flag] = listening.listen(
                    wanted, takes_over=takes_over, reusable=stored, may_be_late=True
                )
            except OSError as error:
                # After a change of the flags, a stored socket may have the same port at another address.
                ports = {port for _, port in wanted}
                for blocking in [sock for sock in stored if sock.getsockname()[1] in ports]:
                    stored.remove(blocking)
                    _discard(blocking)
                    deadline = time.monotonic() + RELEASE_S
                if error.errno != errno.EADDRINUSE or time.monotonic() >= deadline:
                    if flag == optional:
                        sockets[flag] = []
                        break
                    where = ", ".join(join_address(*address).lstrip("*") for address in wanted)
                    reason = str(error.strerror).partition(" (while")[0]
                    raise OSError(error.errno, reason, f"cannot listen on {where}") from None
                time.sleep(0.02)
        for sock in sockets[flag]:
            if sock in stored:
                stored.remove(sock)
            else:
                _tell_systemd("FDSTORE=1", sock, sock.fileno())
    for unused in stored:
        _discard(unused)
    return sockets


def close(descriptors: Sequence[int]) -> None:
    """Closes sockets that open_ports() has returned."""
    for descriptor in descriptors:
        _discard(socket.socket(fileno=descriptor))


def _stored() -> list[socket.socket]:
    """Returns the sockets of the previous run."""
    pid, count, _ = (os.environ.pop(f"LISTEN_{name}", "0") for name in ("PID", "FDS", "FDNAMES"))
    numbers = range(int(count)) if pid == str(os.getpid()) else ()
    return [socket.socket(fileno=_FIRST_DESCRIPTOR + number) for number in numbers]


def _discard(sock: socket.socket) -> None:
    _tell_systemd("FDSTOREREMOVE=1", sock)
    sock.close()


def _tell_systemd(request: str, sock: socket.socket, descriptor: int | None = None) -> None:
    with contextlib.suppress(OSError):  # The supervisor reports that systemd cannot be notified.
        message = f"{request}\nFDNAME=socket-{os.fstat(sock.fileno()).st_ino}"
        sd_notify.send(message.encode(), wait=True, descriptor=descriptor)
