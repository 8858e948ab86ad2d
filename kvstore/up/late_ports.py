"""Follows the proxy's ports that were unusable at the start: those on a missing address, and the status port."""

import errno
import socket
import time

from kvstore.up.plan import Launch
lazy from kvstore.up import ports

PAUSE_FACTOR = 10
"""A pause is this many times as long as the failed attempt, because a name lookup can block the supervisor."""


class LatePorts:
    """Opens the status port as soon as possible, and reports the ports that clients cannot reach yet."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._reachable: set[int] = set()  # the descriptors whose addresses the host has had
        self._status_problem, self._retry_at = "", 0.0

    def check(self) -> list[str]:
        """Returns the findings. Raises OSError."""
        if self._launch.awaited_status_port and time.monotonic() >= self._retry_at:
            self._open_status_port()
        findings = [self._status_problem] if self._launch.awaited_status_port else []
        for flag, descriptors in self._launch.sockets.items():
            for descriptor in sorted(set(descriptors) - self._reachable):
                if address := _missing_address(descriptor):
                    findings.append(
                        f"this host does not have the address {address}: bring up its interface, or correct "
                        f"--{flag.replace('_', '-')}"
                    )
                else:
                    self._reachable.add(descriptor)
        return findings

    def _open_status_port(self) -> None:
        launch, began_at = self._launch, time.monotonic()
        try:
            opened = ports.open_ports({ports.STATUS: launch.awaited_status_port}, False)
        except OSError as error:
            self._retry_at = began_at + PAUSE_FACTOR * (time.monotonic() - began_at)
            self._status_problem = (
                f"the proxy runs without its status port, because it {error.filename}: {error.strerror}; "
                "if this lasts, correct --status-listen"
            )
        else:
            launch.sockets[ports.STATUS] = [sock.detach() for sock in opened[ports.STATUS]]
            launch.awaited_status_port = []


def _missing_address(descriptor: int) -> str:
    """Returns the IP address of a listening socket if the host does not have that address, and otherwise ""."""
    with socket.socket(fileno=socket.dup(descriptor)) as listener, socket.socket(listener.family) as probe:
        address, _, *scope = listener.getsockname()
        try:
            probe.bind((address, 0, *scope))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return str(address)
    return ""
