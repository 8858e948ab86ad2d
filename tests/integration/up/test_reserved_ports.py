"""A member that runs on ports of the kernel's choice keeps them, even if another program takes every free port."""

import socket
import subprocess
import sys

import pytest

from kvstore.shared.system.reserved_port import reserved_port
from tools.launcher.programs import require_program, require_root

RIVAL = """
import asyncio, contextlib, socket, subprocess, sys
from pathlib import Path

subprocess.run([sys.argv[2], "link", "set", "lo", "up"], check=True)
directory = Path(sys.argv[1])
port_range = Path("/proc/sys/net/ipv4/ip_local_port_range")
port_range.write_text("40000 40031")
taken = []

def take_free_ports(event, _):
    if event not in ("subprocess.Popen", "os.fork"):
        return
    port_range.write_text("40000 40031")
    with contextlib.suppress(OSError):
        while True:
            taken.append(socket.create_server(("127.0.0.1", 0)))
    port_range.write_text("50000 60000")  # for the member's clients

sys.addaudithook(take_free_ports)
"""
"""The start of a program that listens on all free ports of a small range whenever it is about to start a process."""
TEST_MEMBER = """
from kvstore.testing import running_member

with running_member(folder=directory) as member:
    with member.client() as client:
        client.put("k", "v")
    member.kill()
    member.start()
    with member.client() as client:
        assert client.value("k") == b"v"
"""
PRIVATE_MEMBER = """
from kvstore.up.private_member import private_member

async def write():
    async with private_member(directory / "data", directory) as client:
        await client.put("k", "v")

asyncio.run(write())
"""


@pytest.mark.root
@pytest.mark.deep
@pytest.mark.parametrize("program", [TEST_MEMBER, PRIVATE_MEMBER], ids=["testing", "up"])
def test_a_starting_member_does_not_lose_its_ports(program, tmp_path):
    require_root("create network namespaces")
    source = f"{RIVAL}{program}assert len(taken) == 30, len(taken)"
    python = [sys.executable, "-c", source, tmp_path, require_program("ip")]
    subprocess.run([require_program("unshare"), "--net", *python], check=True, timeout=60)


def test_a_reserved_port_refuses_connections_and_is_free_after_the_block():
    with reserved_port() as port, pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    with socket.socket() as later:
        later.bind(("127.0.0.1", port))


def test_a_port_is_not_reserved_if_that_would_lock_out_the_server(monkeypatch):
    # Without SO_REUSEADDR, two sockets cannot share an address, as on macOS.
    monkeypatch.setattr(socket.socket, "setsockopt", lambda *_: None)
    with reserved_port() as port:
        socket.create_server(("127.0.0.1", port)).close()
