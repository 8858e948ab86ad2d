"""The table of states in kvstore/client/DESIGN.md: each row is played out over real sockets, in the table's order."""

import asyncio
import contextlib
import re
import socket
from pathlib import Path

import pytest

import kvstore.client
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.errors import Unreachable
from kvstore.client.rpc.methods import WATCH
from kvstore.client.rpc.settings import Settings
from kvstore.client.transport import channel as channels
from kvstore.client.transport import dial
from kvstore.client.transport.channel import Channel
from kvstore.client.transport.connection import Connection, State
from kvstore.client.transport.liveness import Liveness
from kvstore.client.transport.stream import Stream
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire import frames as h2
from tests.unit.client.server import serving
from tools.launcher.waiting import until

DESIGN = Path(kvstore.client.__file__).with_name("DESIGN.md")
ROWS = [
    [cell.strip() for cell in line.split("|")[1:-1]]
    for line in DESIGN.read_text().splitlines()
    if line.startswith("| ") and line.split()[1] in list(State)
]


class Scene:
    """A channel to a server that sends only what the test tells it to send."""

    def __init__(self, monkeypatch):
        self.monkeypatch, self.peers, self.tasks, self.dialed = monkeypatch, [], [], []
        self.channel = self.connection = self.stream = self.endpoint = None

    async def script(self, peer):
        self.peers.append(peer)
        await peer.until_gone()

    def open_channel(self, **settings):
        self.channel = Channel(self.endpoint, None, Settings(**{"dial_timeout_s": 60, **settings}))

    def start(self, coroutine):
        self.tasks.append(asyncio.create_task(coroutine))
        return self.tasks[-1]

    def ignore_syns(self, address_count):
        async def addresses(endpoint):
            return [(socket.AF_INET, ("127.0.0.1", port)) for port in range(1, address_count + 1)]

        async def connect_once(family, address):
            self.dialed.append(address)
            await asyncio.Event().wait()

        self.monkeypatch.setattr(dial, "_addresses", addresses)
        self.monkeypatch.setattr(dial, "_connect_once", connect_once)

    async def greet(self, count):
        await until(lambda: len(self.peers) == count)
        self.peers[-1].send(h2.SETTINGS, 0, 0)

    async def connect(self):
        """Connects, and opens a stream."""
        connecting = self.start(self.channel.connect(60))
        await self.greet(1)
        await connecting
        self.stream = Stream(self.endpoint, self.channel, WATCH, ())
        self.stream.put(pb.WatchRequest())
        self.connection = self.stream.connection

    async def check(self, timeout_s):
        await asyncio.sleep(timeout_s / 10)  # More recent data would make the check unnecessary.
        self.start(self.stream.replace_if_silent(timeout_s))
        await self.reaches(State.CHECKING)

    async def reaches(self, state):
        subject = self.connection or self.channel
        await until(lambda: subject.state is state)
        assert state in repr(subject)

    async def is_lost(self, reason):
        assert reason in str((await asyncio.gather(self.stream.read(30), return_exceptions=True))[0])
        assert self.connection.state in (State.LOST, State.CLOSED)


async def idle_call(scene):
    assert scene.channel.state is State.IDLE
    scene.start(scene.channel.connect(60))
    await scene.reaches(State.DIALING)


async def dialing_lost_syn(scene):
    scene.ignore_syns(address_count=1)
    await idle_call(scene)
    await until(lambda: len(scene.dialed) > 1)
    assert scene.channel.state is State.DIALING


async def dialing_dead_host(scene):
    scene.ignore_syns(address_count=2)
    await idle_call(scene)
    await until(lambda: len(set(scene.dialed)) > 1)
    assert scene.channel.state is State.DIALING


async def dialing_settings(scene):
    await idle_call(scene)
    await scene.greet(1)
    await scene.reaches(State.CONNECTED)


async def dialing_timeout(scene, backoff_s=60):
    scene.monkeypatch.setattr(channels, "BACKOFF_FIRST_S", backoff_s)
    scene.monkeypatch.setattr(channels, "BACKOFF_LONGEST_S", backoff_s)
    scene.open_channel(dial_timeout_s=0.05)
    with pytest.raises(Unreachable):
        await scene.channel.connect(60)
    await scene.reaches(State.BACKOFF)


async def backoff_end(scene):
    await dialing_timeout(scene, backoff_s=1)
    await scene.reaches(State.IDLE)


async def connected_late_renewal(scene):
    await scene.connect()
    assert scene.channel.state is State.CONNECTED
    await scene.check(3)


async def checking_data(scene):
    await connected_late_renewal(scene)
    scene.peers[0].send(h2.SETTINGS, h2.ACK, 0)
    await scene.reaches(State.CONNECTED)


async def checking_silence(scene):
    await scene.connect()
    await scene.check(0.05)
    await until(lambda: len(scene.peers) == 2)
    assert scene.connection.state is State.CHECKING


async def checking_alternative(scene):
    await checking_silence(scene)
    await scene.greet(2)
    await scene.reaches(State.DRAINING)
    assert scene.channel.state is State.CONNECTED


async def connected_unacknowledged_data(scene):
    await scene.connect()
    scene.peers[0].vanish()
    scene.stream.put(pb.WatchRequest())
    await scene.is_lost("sent data is not acknowledged")


async def connected_failed_keepalive(scene):
    await scene.connect()
    await asyncio.sleep(0.3)  # The kernel may delay an acknowledgment by 0.2 s.
    scene.peers[0].vanish()
    await scene.is_lost("timed out")


async def connected_unanswered_ping(scene):
    scene.open_channel(keepalive_s=0.05, keepalive_timeout_s=0.05)
    await scene.connect()
    await scene.is_lost("keepalive ping")


async def connected_goaway(scene):
    await scene.connect()
    scene.peers[0].send(h2.GOAWAY, 0, 0, (1).to_bytes(4, "big") + bytes(4))
    await scene.reaches(State.DRAINING)
    assert scene.channel.state is State.IDLE


async def draining_last_call(scene):
    await connected_goaway(scene)
    scene.stream.cancel()
    await scene.reaches(State.CLOSED)


async def draining_silence(scene):
    await connected_goaway(scene)
    scene.stream.reserve(60)
    await asyncio.sleep(0.01)
    await scene.stream.replace_if_silent(0.05)
    await scene.reaches(State.PARKED)


async def lost_immediately(scene):
    await scene.connect()
    scene.connection.abort("lost")
    assert scene.connection.state is State.LOST
    await scene.reaches(State.CLOSED)


async def parked_ttl(scene):
    await scene.connect()
    scene.stream.reserve(0.05)
    scene.connection.abort("lost")
    assert scene.connection.state is State.PARKED
    await scene.reaches(State.CLOSED)


CASES = [
    idle_call,
    dialing_lost_syn,
    dialing_dead_host,
    dialing_settings,
    dialing_timeout,
    backoff_end,
    connected_late_renewal,
    checking_data,
    checking_silence,
    checking_alternative,
    connected_unacknowledged_data,
    connected_failed_keepalive,
    connected_unanswered_ping,
    connected_goaway,
    draining_last_call,
    draining_silence,
    lost_immediately,
    parked_ttl,
]


@pytest.mark.parametrize(
    ("row", "case"), list(zip(ROWS, CASES, strict=True)), ids=[case.__name__ for case in CASES]
)
async def test_row(row, case, monkeypatch):
    state, _, _, method, _ = row
    assert case.__name__.startswith(state)
    owners = {"Channel": Channel, "Connection": Connection, "Liveness": Liveness, "dial": dial}
    owner, name = re.fullmatch(r"`(\w+)\.(\w+)`", method).groups()
    assert hasattr(owners[owner], name)

    scene = Scene(monkeypatch)
    async with serving(scene.script) as server, asyncio.timeout(40):
        [scene.endpoint] = parse_endpoints(server.endpoint)
        scene.open_channel()
        try:
            await case(scene)
        finally:
            await scene.channel.close()
            for task in scene.tasks:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError, kvstore.client.ClientClosed):
                    await task
