"""Opens listening sockets, and hands them from `kvctl up` to the proxy."""

import contextlib
import errno
import os
import socket
from collections.abc import Mapping, Sequence

ALL_ADDRESSES = "*"
"""The host that stands for all IPv4 and IPv6 addresses."""
BACKLOG = 4096
"""The number of connections that can wait on a socket, for example while the proxy restarts."""
_IP_FREEBIND = 15  # Linux's option, which also applies to IPv6
_VARIABLE = "_KVSTORE_SOCKETS"


def listen(
    addresses: Sequence[tuple[str, int]],
    *,
    takes_over: bool = False,
    reusable: Sequence[socket.socket] = (),
    may_be_late: bool = False,
) -> list[socket.socket]:
    """Returns sockets that listen on the hosts and ports, starting with one for the first address. Port 0 is any free
    port. `takes_over` shares the ports with a running process. A socket in `reusable` that has the right address is
    returned instead of a new one. `may_be_late` allows an address that the host does not have yet. Raises OSError."""
    with contextlib.ExitStack() as opened:

        def on(host: str, port: int) -> list[socket.socket]:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            return [
                next((old for old in reusable if old.getsockname() == address), None)
                or opened.enter_context(_open(family, address, takes_over, may_be_late))
                for family, *_, address in dict.fromkeys(found)
            ]

        sockets = []
        for host, port in dict.fromkeys(addresses):
            sockets += on("0.0.0.0" if host == ALL_ADDRESSES else host, port)
            if host == ALL_ADDRESSES and ("::", port := sockets[-1].getsockname()[1]) not in addresses:
                try:
                    sockets += on("::", port)
                except OSError as error:  # The host has no IPv6, or another process serves IPv6.
                    import logging  # imported late, to keep the supervisor of `kvctl up` small

                    logging.getLogger(__name__).warning(
                        "port %d serves only IPv4: %s", port, error.strerror or error
                    )
        opened.pop_all()
        return sockets


def _open(
    family: socket.AddressFamily, address: tuple[object, ...], takes_over: bool, may_be_late: bool
) -> socket.socket:
    try:
        sock = socket.create_server(address, family=family, backlog=BACKLOG, reuse_port=takes_over)
    except OSError as error:
        if not may_be_late or error.errno != errno.EADDRNOTAVAIL:
            raise
        with socket.socket(family) as late:
            late.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            late.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            late.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, takes_over)
            late.bind(address)
            late.listen(BACKLOG)
            sock = late.dup()
    # Set only after binding, so that only a process with `takes_over` can bind a port that is in use.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # Accepted sockets inherit it.
    return sock


def variables_for(sockets: Mapping[str, Sequence[int]]) -> dict[str, str]:
    """Returns the environment with which a child process finds these descriptors by calling inherited()."""
    return {_VARIABLE: ",".join(f"{flag}={number}" for flag in sockets for number in sockets[flag])}


def inherited() -> dict[str, list[socket.socket]]:
    """Returns the sockets that `kvctl up` has opened for the flags "listen", "listen_https" and "status_listen". Only
    the first call returns any."""
    sockets: dict[str, list[socket.socket]] = {}
    for entry in filter(None, os.environ.pop(_VARIABLE, "").split(",")):
        flag, _, descriptor = entry.partition("=")
        os.set_inheritable(int(descriptor), False)
        sockets.setdefault(flag, []).append(socket.socket(fileno=int(descriptor)))
    return sockets
