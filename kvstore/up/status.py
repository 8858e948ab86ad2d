"""The Unix socket at which the supervisor reports the present state of its parts. A connection receives one object:

    {"status": "ready", "starting", "stopping" or "unhealthy",
     "parts": [{"name": "proxy", "pid": 7, "state": …, "problem": "", "restarts": 0, "has_failed": false,
                "details": {}}],
     "findings": ["…"],
     "snapshots": {…},
     "warnings": ["…"],
     "flags": {…}}

"details" and "snapshots" are records of shared/part_details.py. The latter is null until the agent has reported.

"findings" are the problems that remain although every part works. They do not make the host unhealthy,
because a restart would not solve them. "flags" is for the agent and `kvctl host`, and can contain credentials, so only
the directory's owner may connect.

A part's state is "starting", "ready", "failing", "stalled", "restarting" or "stopping". Unlike a file, the socket
cannot show the state of a supervisor that has died or hangs.
"""

import contextlib
import json
import os
import socket
from collections.abc import Iterator
lazy from typing import Any

SOCKET_NAME = "status.sock"
TIMEOUT_S = 4.0


def query(directory: str) -> dict[str, Any]:
    """Returns the state of the `kvctl up` that uses the directory. Raises FileNotFoundError or ConnectionError if none
    runs, TimeoutError if it hangs, and other OSErrors."""
    with socket.socket(socket.AF_UNIX) as sock, _address(directory) as address:
        sock.settimeout(TIMEOUT_S)
        sock.connect(address)
        data = b"".join(iter(lambda: sock.recv(1 << 16), b""))
    try:
        return dict(json.loads(data))
    except ValueError:
        raise ConnectionResetError("the supervisor closed the connection") from None


def part_of(state: dict[str, Any], name: str) -> dict[str, Any]:
    """Returns the report on one part in a result of query(), or {} if the supervisor does not run that part."""
    return next((part for part in state.get("parts", ()) if part["name"] == name), {})


def listen(directory: str) -> socket.socket:
    """Creates the socket. The caller must hold the directory's lock. Raises OSError."""
    sock = socket.socket(socket.AF_UNIX)
    with _address(directory) as address:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(address)
        sock.bind(address)
        os.chmod(address, 0o600)
    sock.listen()
    sock.setblocking(False)
    return sock


def respond(listener: socket.socket, state: object) -> None:
    """Sends the state to one waiting client."""
    with contextlib.suppress(OSError), listener.accept()[0] as client:
        client.settimeout(0.5)
        client.sendall(json.dumps(state).encode())


@contextlib.contextmanager
def _address(directory: str) -> Iterator[str]:
    """Yields a short path to the socket, because its address is limited to 107 bytes."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{SOCKET_NAME}"
    finally:
        os.close(descriptor)
