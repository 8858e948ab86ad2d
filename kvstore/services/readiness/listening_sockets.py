"""Finds the listening TCP sockets of this host and their processes. Without Linux's /proc, it finds none."""

import contextlib
import errno
import itertools
import os
import socket
import struct
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from kvstore.catalog.instance import LOOPBACK, join_address, split_address

_LISTEN = "0A"  # the state TCP_LISTEN in /proc/net/tcp
_LOCAL_ADDRESS_COLUMN, _STATE_COLUMN, _INODE_COLUMN = 1, 3, 9


class Occupant(NamedTuple):
    """The process that listens on an address. The defaults stand for a process that this user cannot see."""

    pid: int = 0
    program: str = ""

    def __str__(self) -> str:
        return f"{self.program} (pid {self.pid})" if self.pid else "another process"


def listening_inodes(port: int, host: str = "") -> set[int]:
    """Returns the inodes of the sockets that listen on the port, and on the IP address `host` if one is given."""
    inodes = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError), open(table) as lines:
            for fields in map(str.split, itertools.islice(lines, 1, None)):
                if fields[_STATE_COLUMN] != _LISTEN:  # Thousands of connections may follow the listeners.
                    break
                address, _, local_port = fields[_LOCAL_ADDRESS_COLUMN].partition(":")
                if int(local_port, 16) == port and (not host or _decode(address) in (host, "0.0.0.0", "::")):
                    inodes.add(int(fields[_INODE_COLUMN]))
    return inodes


def socket_descriptors(pid: int, inodes: Collection[int]) -> dict[int, int]:
    """Returns the descriptors of a process that refer to these sockets, each with its inode."""
    links, descriptors = {f"socket:[{inode}]": inode for inode in inodes}, {}
    with contextlib.suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd") if inodes else ():
            with contextlib.suppress(OSError):
                if (inode := links.get(os.readlink(f"/proc/{pid}/fd/{name}"))) is not None:
                    descriptors[int(name)] = inode
    return descriptors


def occupant(address: str) -> Occupant | None:
    """Returns the other local process that listens on HOST:PORT, or None if there is none. A socket that this process
    has inherited, as with socket activation, does not count. No connection is made. If HOST is a name and the port is
    in use, this blocks for the lookup."""
    host, port = split_address(address)
    host = LOOPBACK if host == "localhost" else host
    try:
        # Binding takes microseconds, whereas reading the table would delay every command by milliseconds.
        family, _, _, _, target = socket.getaddrinfo(host.encode(), port, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind(target)
    except socket.gaierror:
        return _occupant_by_name(host, port) if listening_inodes(port) else None
    except OSError as error:
        if error.errno == errno.EADDRINUSE and not os.path.exists("/proc/net/tcp"):
            return Occupant()
        # Closed connections can also prevent the binding, so only the table shows whether a process listens.
        if error.errno in (errno.EADDRINUSE, errno.EACCES, errno.EPERM):
            return _owner(listening_inodes(port, host))
    return None


def _occupant_by_name(name: str, port: int) -> Occupant | None:
    try:
        results = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    except OSError, ValueError:
        return None
    occupants = (occupant(join_address(str(target[0]), port)) for *_, target in results)
    return next(filter(None, occupants), None)


def _owner(inodes: set[int]) -> Occupant | None:
    if not inodes or any(map(os.get_inheritable, socket_descriptors(os.getpid(), inodes))):
        return None
    for pid in sorted(map(int, filter(str.isdigit, os.listdir("/proc")))):
        if socket_descriptors(pid, inodes):
            with contextlib.suppress(OSError):
                return Occupant(pid, Path(f"/proc/{pid}/comm").read_text(errors="replace").strip())
    return Occupant()


def _decode(address: str) -> str:
    """Returns the IP address that the kernel has printed as 32-bit words in native byte order."""
    packed = b"".join(struct.pack("=I", int(address[at : at + 8], 16)) for at in range(0, len(address), 8))
    family = socket.AF_INET if len(packed) == 4 else socket.AF_INET6
    return socket.inet_ntop(family, packed).removeprefix("::ffff:")
