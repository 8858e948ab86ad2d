"""Reserves a port on loopback for a child process that has yet to listen on it."""

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """Yields an unused port of 127.0.0.1. Until the block exits, the kernel assigns it to no other server and to no
    outgoing connection, but a server that sets SO_REUSEADDR can listen on it. Raises OSError.

    On a system where a reservation would also lock that server out, such as macOS, the port is not reserved."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        address = reservation.getsockname()
        try:
            socket.create_server(address).close()
        except OSError:
            reservation.close()
        yield address[1]
