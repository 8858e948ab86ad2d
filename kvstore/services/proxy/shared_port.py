"""Leaves a port to the process that shares it through SO_REUSEPORT, without resetting connections. Needs Linux.

Closing a listening socket resets its connections whose TCP handshake is unfinished, which lasts a whole round trip. The
kernel is therefore first told to give new connections to the other socket. A program attached to the port does that, by
returning the position of a socket in the order in which the sockets began to listen (socket(7)).
"""

import array
import contextlib
import os
import socket
import struct
from collections.abc import Iterator

_SO_ATTACH_REUSEPORT_CBPF, _SO_DETACH_REUSEPORT_BPF = 51, 68
_BPF_RETURN_CONSTANT = 6
_LISTENING, _HALF_OPEN = "0A", "03"  # the states LISTEN and SYN_RECV in /proc/net/tcp


class SharedPort:
    """A socket that has just begun to listen. Only one that `takes_over` can have joined other sockets."""

    def __init__(self, sock: socket.socket, takes_over: bool) -> None:
        self._socket = sock
        self._table = "/proc/net/tcp6" if sock.family == socket.AF_INET6 else "/proc/net/tcp"
        self._port_suffix = f":{sock.getsockname()[1]:04X}"
        self._predecessors = self._other_listeners() if takes_over else set()

    @contextlib.contextmanager
    def diverted(self) -> Iterator[bool]:
        """Gives new connections to the other socket, if there is exactly one. Yields whether that has succeeded."""
        others = self._other_listeners()
        is_diverted = len(others) == 1 and self._select(0 if others <= self._predecessors else 1)
        try:
            yield is_diverted
        finally:
            if is_diverted:  # The program would outlive this socket.
                with contextlib.suppress(OSError):
                    self._socket.setsockopt(socket.SOL_SOCKET, _SO_DETACH_REUSEPORT_BPF, 0)

    def has_handshakes(self) -> bool:
        """Returns whether a TCP handshake with the port is unfinished. It takes long if the host has many sockets."""
        return any(
            state == _HALF_OPEN and address.endswith(self._port_suffix) for address, state, _ in self._rows()
        )

    def _select(self, position: int) -> bool:
        program = array.array("B", struct.pack("HBBI", _BPF_RETURN_CONSTANT, 0, 0, position))
        reference = struct.pack("HP", 1, program.buffer_info()[0])
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, reference)
        except OSError:
            return False
        return True

    def _other_listeners(self) -> set[int]:
        """Returns the inodes of the other sockets that listen on the same address."""
        addresses = {}
        for address, state, inode in self._rows():
            if state != _LISTENING:  # The listening sockets come first.
                break
            addresses[inode] = address
        own_address = addresses.pop(os.fstat(self._socket.fileno()).st_ino, None)
        return {inode for inode, address in addresses.items() if address == own_address}

    def _rows(self) -> Iterator[tuple[str, str, int]]:
        """Yields the local address, state and inode of each TCP socket."""
        with contextlib.suppress(OSError), open(self._table, encoding="ascii") as table:
            table.readline()
            for fields in map(str.split, table):
                yield fields[1], fields[3], int(fields[9])
