"""The TCP check of a published port passes if the application accepts connections, and not if only a forwarder does."""

import asyncio
import contextlib
import socket

import pytest

from kvstore.services.readiness.checks import forwarded_probe, socket_table
from kvstore.services.readiness.checks.probe import CheckTarget, Forwarding
from kvstore.services.readiness.checks.probes import make_network_probe

CONTAINER_ID, PID = "c0ffee" * 10, 42


@pytest.fixture(autouse=True)
def container_process(tmp_path, monkeypatch):
    """Presents this process's real socket table as that of a container."""
    process = tmp_path / str(PID)
    process.mkdir()
    (process / "net").symlink_to("/proc/self/net")
    (process / "mountinfo").write_text(
        f"7 1 0:5 /containers/{CONTAINER_ID}/userdata/hostname /etc/hostname rw - tmpfs tmpfs rw\n"
    )
    monkeypatch.setattr(socket_table, "PROC", tmp_path)


@contextlib.asynccontextmanager
async def forwarder(closes_after_s=None):
    """Yields a port that accepts every connection."""

    class Connection(asyncio.Protocol):
        def connection_made(self, transport):
            transports.callback(transport.abort)
            if closes_after_s is not None:
                loop.call_later(closes_after_s, transport.close)

    loop = asyncio.get_running_loop()
    async with await loop.create_server(Connection, "127.0.0.1") as server:
        with contextlib.ExitStack() as transports:
            yield server.sockets[0].getsockname()[1]


def target(published_port=1, port=1, container_id=CONTAINER_ID, pid=PID, is_rootless=True):
    forwarding = Forwarding(container_id, pid, ((published_port, port),), is_rootless)
    return CheckTarget(is_forwarded=True, forwarding=forwarding)


@pytest.mark.parametrize("check", ["tcp", "tcp:127.0.0.1:{}"])
async def test_the_socket_table_overrules_a_forwarder_that_never_closes(check):
    async with forwarder() as port:
        with socket.socket() as application:
            application.bind(("127.0.0.1", 0))
            behind = target(port, application.getsockname()[1])
            probe = make_network_probe(check.format(port), f"127.0.0.1:{port}", 20, target=behind)
            assert "nothing listens" in (await probe.ask()).reason
            application.listen()
            assert (await probe.ask()).ok
        assert not (await probe.ask()).ok


@pytest.mark.parametrize("pid", [PID, PID + 1], ids=["listens-on-loopback", "invisible"])
@pytest.mark.parametrize("closes_after_s", [None, 0.18])
async def test_a_doubtful_check_outlasts_the_retries_of_a_rootless_forwarder(
    pid, closes_after_s, monkeypatch
):
    if closes_after_s:  # A stalled test process must not look like an open connection.
        monkeypatch.setattr(forwarded_probe, "ROOTLESS_FORWARDING_S", 10)
    async with forwarder(closes_after_s) as port:
        probe = make_network_probe("tcp", f"127.0.0.1:{port}", 20, target=target(port, port, pid=pid))
        assert (await probe.ask()).ok == (closes_after_s is None)


def test_only_a_rootless_container_without_a_visible_process_needs_a_guess():
    assert forwarded_probe.is_guess(target(pid=PID + 1))
    assert forwarded_probe.is_guess(target(container_id="another"))
    assert not forwarded_probe.is_guess(target())
    assert not forwarded_probe.is_guess(target(pid=PID + 1, is_rootless=False))
    assert not forwarded_probe.is_guess(CheckTarget(is_forwarded=True))
