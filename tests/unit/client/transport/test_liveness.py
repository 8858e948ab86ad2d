"""kvstore/client/transport/liveness.py: when a connection counts as dead, and how calls react."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from kvstore.client import Client, OutcomeUnknown
from kvstore.client.transport import dial, liveness
from kvstore.client.transport.liveness import Liveness
from tests.unit.client.server import Peer, answers, serving
from tests.unit.wire.fake_loop import FakeLoop
from tools.launcher.waiting import until


class FakeConnection:
    """A connection and its socket in one object, with TCP statistics that the test sets. Times in `pings`
    and `end` are seconds since the fake clock's start at 1000."""

    def __init__(self) -> None:
        self.loop = FakeLoop()
        self.pings: list[float] = []
        self.end: tuple[float, str] | None = None
        self.is_busy = False
        self.retransmits, self.probes, self.unacknowledged, self.unsent = 0, 0, 0, 0
        loop = cast(asyncio.AbstractEventLoop, self.loop)
        self.liveness = Liveness(loop, self, ping_after_s=10.0, answer_within_s=5.0)

    @property
    def socket(self) -> FakeConnection:
        return self

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes:
        # Build Linux's struct tcp_info.
        info = bytearray(size)
        info[2], info[3], info[24] = self.retransmits, self.probes, self.unacknowledged
        info[144] = self.unsent
        return bytes(info)

    def ping(self) -> None:
        self.pings.append(self.loop.now - 1000)
        self.liveness.sent()

    def abort(self, why: str) -> None:
        self.end = (self.loop.now - 1000, why)
        self.liveness.end()


@pytest.mark.parametrize("sign", ["retransmits", "probes"])
def test_unacknowledged_data_ends_the_connection(sign: str) -> None:
    """A host that has lost its address cannot send, so no data is unacknowledged, but TCP's probes go unanswered."""
    connection = FakeConnection()
    connection.liveness.sent()
    connection.unacknowledged, connection.unsent = sign == "retransmits", sign == "probes"
    setattr(connection, sign, 1)
    connection.loop.run(0.9)
    assert connection.end is None, "the acknowledgement may still arrive"
    setattr(connection, sign, 2)
    connection.loop.run(0.2)
    assert connection.end == (1.0, "the connection was lost: sent data is not acknowledged")
    assert not connection.loop.waiting


def test_four_bytes_of_tcp_info_are_no_error() -> None:
    """QEMU's user-mode emulation returns only the first four bytes."""
    connection = FakeConnection()
    connection.getsockopt = lambda *_: bytes(4)
    assert liveness._retransmission_state(connection, retransmits_evenly=True) == (0, False)


def test_a_server_that_is_slow_keeps_its_connection() -> None:
    connection = FakeConnection()
    connection.is_busy = True
    connection.liveness.waits()
    connection.liveness.sent()
    connection.loop.run(9.9)
    assert (connection.end, connection.pings) == (None, []), "the server's host has acknowledged the request"


def test_failed_keepalive_aborts_a_connection_that_the_kernel_must_not_reset() -> None:
    connection = FakeConnection()
    with socket.socket() as sock:
        connection.liveness.take_over_keepalive(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) > 100
    for connection.probes in (0, 1, 2, 0, 1, 2):
        connection.loop.run(1)
    assert connection.end is None
    connection.probes = 3
    connection.loop.run(0.5)
    assert connection.end is not None


def test_an_idle_connection_costs_nothing() -> None:
    connection = FakeConnection()
    connection.is_busy = True
    connection.liveness.waits()
    connection.liveness.sent()
    connection.liveness.heard()
    connection.is_busy = False
    connection.loop.run(100)
    assert (connection.pings, connection.loop.waiting) == ([], 0)


def test_a_silent_server_is_pinged_while_calls_wait() -> None:
    connection = FakeConnection()
    connection.loop.run(100)
    connection.is_busy = True
    connection.liveness.waits()
    connection.loop.run(10)
    assert connection.pings == [110], "the silence before the call does not count"
    connection.liveness.heard()
    connection.loop.run(10)
    assert connection.pings == [110, 120]
    connection.loop.run(6)
    assert connection.end is not None
    assert connection.end[0] == pytest.approx(125.001)
    assert connection.end[1] == "no response to a keepalive ping within 5 s"


@contextlib.asynccontextmanager
async def client_with_dead_connection(**options: Any) -> AsyncIterator[Client]:
    """Yields a client whose established connection silently drops all packets. New connections work."""
    peers: list[Peer] = []

    async def vanishes(peer: Peer) -> None:
        peers.append(peer)
        await answers(peer)

    async with (
        serving(vanishes, answers) as running,
        Client(running.endpoint, timeout_s=30, **options) as client,
    ):
        await client.get("a")
        peers[0].vanish()
        yield client
        assert running.connections == 2


@pytest.mark.slow
async def test_calls_survive_a_firewall_that_forgets_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "RETRANSMITS_MAX", 1)
    monkeypatch.setattr(liveness, "ACKNOWLEDGED_WITHIN_S", 0.05)
    monkeypatch.setitem(liveness._TCP_KEEPALIVE, "TCP_KEEPCNT", 1)

    async def read() -> None:
        async with client_with_dead_connection() as client:
            assert (await client.get("a")).revision == 5

    async def watch() -> None:
        async with client_with_dead_connection() as client:
            assert await client.watch("a").created() == 5

    async def write() -> None:
        async with client_with_dead_connection() as client:
            with pytest.raises(OutcomeUnknown, match="sent data is not acknowledged"):
                await client.put("a", "b")
            await client.put("a", "b")

    async def write_after_a_silence() -> None:
        async with client_with_dead_connection() as client:
            [channel] = client.caller._channels.values()
            await until(lambda: not channel.is_connected)
            await client.put("a", "b")

    await asyncio.gather(read(), watch(), write(), write_after_a_silence())


@pytest.mark.parametrize("winner", [0, 9], ids=["distant server", "lost SYNs"])
async def test_redialing_keeps_the_first_attempt_and_few_others(
    winner: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[asyncio.Future[object]] = []

    async def connect_once(*_: object) -> object:
        attempts.append(attempt := asyncio.get_running_loop().create_future())
        assert sum(not each.done() for each in attempts) <= dial.PENDING_DIALS_MAX
        if len(attempts) == 10:
            attempts[winner].set_result(sock)
        return await attempt

    monkeypatch.setattr(dial, "REDIAL_S", 0.001)
    monkeypatch.setattr(dial, "_connect_once", connect_once)
    with socket.socket() as sock:
        assert await dial.first_of([(socket.AF_INET, ("127.0.0.1", 1))]) is sock
    await until(lambda: all(attempt.done() for attempt in attempts))
