"""Notifications to systemd, received on a socket."""

import os
import socket

import pytest

from kvstore.member.server.process.systemd import Watchdog


@pytest.fixture
def systemd(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.setblocking(False)
        yield sock


def notifications(systemd):
    messages = []
    while True:
        try:
            messages.append(systemd.recv(100))
        except BlockingIOError:
            return messages


def test_watchdog_is_notified_twice_per_interval(systemd):
    variables = {"NOTIFY_SOCKET": systemd.getsockname(), "WATCHDOG_PID": str(os.getpid())}
    watchdog = Watchdog({**variables, "WATCHDOG_USEC": "10000000"})
    for tenth in range(200):
        watchdog.tick(1000 + tenth / 10)
    assert notifications(systemd) == [b"WATCHDOG=1\nSTATUS="] * 4
    for other in ({}, {"WATCHDOG_USEC": "10", "WATCHDOG_PID": "1"}):  # no watchdog, or another process's
        Watchdog({"NOTIFY_SOCKET": systemd.getsockname(), **other}).tick(1000.0)
    assert notifications(systemd) == []
