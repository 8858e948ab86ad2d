"""Measures puts and gets of ZooKeeper beside kvstore and etcd, with three members of each.

This process generates the load. A call costs it 22 µs of CPU time over HTTP/2, and 10 to 12 µs with ZooKeeper. Above
some 15,000 calls a second it therefore limits all results, those of kvstore and etcd most. The official client library
is no alternative: kazoo 2.11 needs 200 µs for a setData. Neither is h2load, which only speaks HTTP/2.
"""

import asyncio
import itertools
import shutil
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Any

from benchmarks.harness.load import Shape
from benchmarks.harness.raw_client import RawConnection
from benchmarks.harness.unary import PUT, RANGE, pipeline
from benchmarks.reports.figures import ETCD, KVSTORE, Figure
from kvstore.pb.etcdserverpb_pb2 import PutRequest, RangeRequest
from tools.launcher.ports import free_ports
from tools.launcher.process import Programs

PUTS = (Shape(1, 1, 2_000), Shape(8, 4, 16_000), Shape(8, 32, 40_000))
GETS = (Shape(1, 1, 4_000), Shape(8, 4, 20_000), Shape(8, 32, 40_000))
KEY, VALUE = b"k" * 8, b"v" * 256
JARS = Path("/usr/share/java")
START_S, LIMIT_S = 60.0, 120.0


@dataclass(frozen=True)
class Store:
    """Three members. calls: by "put", "get" and maybe "linearizable get", the path and the message of the request, and
    what its answer stands for. connect: to the leader."""

    name: str
    connect: Callable[[], Awaitable[Any]]
    calls: Mapping[str, tuple[Any, bytes, str]]


async def measure(bench):
    stores = [_speaks_grpc(name, bench.leaders[name].endpoint) for name in (KVSTORE, ETCD)]
    async with Programs() as programs:
        if shutil.which("java") and (JARS / "zookeeper.jar").exists():
            stores.append(await _start_zookeeper(bench.folder / "zookeeper", programs))
        else:
            bench.say("skipped: ZooKeeper is not installed: apt-get install zookeeper")
        for store in stores:
            connection = await store.connect()
            await connection.ask(*store.calls["put"][:2])
            assert VALUE in await connection.ask(*store.calls["get"][:2])
            connection.close()
        figures = [await _figure(bench, stores, "put", shape) for shape in PUTS]
        figures += [await _figure(bench, stores, "get", shape) for shape in GETS]
        return [*figures, await _figure(bench, stores[:2], "linearizable get", GETS[-1])]


async def _figure(bench, stores, operation, shape):
    smaller = bench.size(shape, Shape(shape.connections, shape.streams, max(200, shape.calls // 10)))
    by_name = {store.name: store for store in stores}
    values = {name: [] for name in by_name}
    for name in bench.alternate(servers=list(by_name)):
        values[name].append(await _rate(by_name[name], operation, smaller))
    stated = {store.name: store.calls[operation][2] for store in stores}
    load = float(shape.in_flight)
    return Figure(f"peers, {operation}", f"{shape} in flight", "/s", values, load, stated=stated)


async def _rate(store, operation, shape):
    """Returns the calls per second, after a warm-up that is not measured."""
    path, message, _ = store.calls[operation]
    connections = [await store.connect() for _ in range(shape.connections)]
    try:
        async with asyncio.timeout(LIMIT_S):
            await pipeline(connections, path, itertools.repeat(message, shape.calls // 10), shape.streams)
            began = time.perf_counter()
            await pipeline(connections, path, itertools.repeat(message, shape.calls), shape.streams)
        return shape.calls / (time.perf_counter() - began)
    finally:
        for connection in connections:
            connection.close()


def _speaks_grpc(name, endpoint):
    get, linearizable = RangeRequest(key=KEY, serializable=True), RangeRequest(key=KEY)
    calls = {
        "put": (PUT, PutRequest(key=KEY, value=VALUE).SerializeToString(), "fdatasync on a majority"),
        "get": (RANGE, get.SerializeToString(), "what this member has applied"),
        "linearizable get": (RANGE, linearizable.SerializeToString(), "asked of a majority"),
    }
    return Store(name, lambda: RawConnection.connect(endpoint), calls)


# ZooKeeper's protocol (zookeeper.jute): every message begins with its length, u32. A request continues with xid i32 and
# type i32, a response with xid i32, zxid i64 and error i32. Strings and buffers have their length first. Responses come
# in the order of the requests.

_HEAD, _ANSWER, _I32 = Struct(">ii"), Struct(">iqi"), Struct(">i")
_CONNECT = Struct(">iqiqi16s")
SESSION_MS = 60_000
CREATE, GET_DATA, SET_DATA = 1, 4, 5


def _sized(data):
    return _I32.pack(len(data)) + data


_PATH = _sized(b"/bench")
_ANYBODY = _I32.pack(1) + _I32.pack(31) + _sized(b"world") + _sized(b"anyone")


class ZooKeeperConnection(asyncio.Protocol):
    """One client session, with the calls of RawConnection. Their path is the type of the request."""

    ask = RawConnection.ask

    def __init__(self):
        self._buffer = b""
        self._waiting = deque()
        self._xids = itertools.count(1)
        self._ready = asyncio.get_running_loop().create_future()

    @classmethod
    async def connect(cls, port):
        _, connection = await asyncio.get_running_loop().create_connection(cls, "127.0.0.1", port)
        async with asyncio.timeout(10):
            await connection._ready
        return connection

    def connection_made(self, transport):
        self._transport = transport
        transport.write(_sized(_CONNECT.pack(0, 0, SESSION_MS, 0, 16, b"")))

    def call(self, path, message, on_message, on_end):
        self._waiting.append((on_message, on_end))
        self._transport.write(_sized(_HEAD.pack(next(self._xids), path) + message))

    def data_received(self, data):
        data, at = self._buffer + data, 0
        while len(data) - at >= 4 and len(data) - at - 4 >= (size := _I32.unpack_from(data, at)[0]):
            answer, at = data[at + 4 : at + 4 + size], at + 4 + size
            if not self._ready.done():
                self._ready.set_result(None)
                continue
            on_message, on_end = self._waiting.popleft()
            if on_message is not None:
                on_message(answer[_ANSWER.size :])
            error = _ANSWER.unpack_from(answer)[2]
            on_end(f"ZooKeeper's error {error}" if error else "")
        self._buffer = data[at:]

    def connection_lost(self, error):
        while self._waiting:
            self._waiting.popleft()[1](f"the connection ended: {error}")

    def close(self):
        self._transport.close()


async def _start_zookeeper(folder, programs):
    ports = free_ports(9)
    servers = "\n".join(
        f"server.{n}=127.0.0.1:{ports[2 + n]}:{ports[5 + n]};127.0.0.1:{ports[n - 1]}" for n in (1, 2, 3)
    )
    for number in (1, 2, 3):
        home = folder / f"{number}"
        home.mkdir(parents=True)
        (home / "myid").write_text(f"{number}\n")
        settings = "tickTime=2000\ninitLimit=10\nsyncLimit=5\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n"
        (folder / f"{number}.cfg").write_text(f"{settings}dataDir={home}\n{servers}\n")
        command = [
            *("java", "-Xms64m", "-Xmx512m", "-Dzookeeper.forceSync=yes"),
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            *("-cp", f"{JARS / 'zookeeper.jar'}:{JARS / 'slf4j-simple.jar'}"),
            *("org.apache.zookeeper.server.quorum.QuorumPeerMain", str(folder / f"{number}.cfg")),
        ]
        await programs.start(f"zookeeper-{number}", command)
    async with asyncio.timeout(START_S):
        while "leader" not in (modes := [await _mode(port) for port in ports[:3]]):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    leader = ports[modes.index("leader")]
    connection = await ZooKeeperConnection.connect(leader)
    await connection.ask(CREATE, _PATH + _sized(VALUE) + _ANYBODY + _I32.pack(0))
    connection.close()
    calls = {
        "put": (
            SET_DATA,
            _PATH + _sized(VALUE) + _I32.pack(-1),
            "fsync on a majority (forceSync=yes); setData",
        ),
        "get": (GET_DATA, _PATH + b"\0", "what this server has applied; getData"),
    }
    return Store("zookeeper", lambda: ZooKeeperConnection.connect(leader), calls)


async def _mode(port):
    """Returns the answer of a server to the four-letter command `srvr`; "" without one."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"srvr")
        said = (await reader.read()).decode()
        writer.close()
    except OSError:
        return ""
    return next((line.split(": ")[1] for line in said.splitlines() if line.startswith("Mode: ")), "")
