"""An HTTP/2 server whose behavior, correct or faulty, is scripted by a test.

A script is a coroutine function that receives a Peer and handles one connection.
"""

import asyncio
import contextlib
import socket
import sys
from dataclasses import dataclass

from hpack import Decoder

from kvstore.client.rpc.methods import LEASE_KEEP_ALIVE, WATCH
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import frame
from tests.unit.client.wire import Server
from tests.unit.wire.peer import framed, read_frame

IP_MINTTL = 21  # linux/in.h


def drop_packets(sock):
    """Makes the kernel drop an IPv4 socket's incoming packets before TCP sees them. For a listening socket, this drops
    connection attempts."""
    # Packets are sent with a TTL of 64. Unlike a socket filter, this option needs no privilege on any kernel.
    sock.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)


class Peer(Server):
    """The server's side of one connection."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self._decoder = Decoder()

    async def greet(self, settings=b""):
        assert await self.reader.readexactly(len(h2.PREFACE)) == h2.PREFACE
        self.say(frame(h2.SETTINGS, 0, 0, settings))

    async def next(self, *kinds):
        """Returns the next frame of one of these kinds. Other frames are skipped, but pings are acknowledged."""
        while True:
            received = await read_frame(self.reader)
            if received.kind in (h2.PING, h2.SETTINGS) and received.flags & h2.ACK:
                continue
            if received.kind in kinds:
                return received
            if received.kind == h2.PING:
                self.say(frame(h2.PING, h2.ACK, 0, received.payload))

    async def request(self):
        """Reads the next unary call. Returns its stream number, headers and DATA."""
        head = await self.next(h2.HEADERS)
        fields = {str(name): str(value) for name, value in self._decoder.decode(head.payload)}
        data = await self.next(h2.DATA)
        assert data.stream == head.stream
        return head.stream, fields, data.payload

    def say(self, *data):
        """Writes raw bytes to the client."""
        self.writer.write(b"".join(data))

    def send(self, kind, flags, stream, payload=b""):
        self.say(frame(kind, flags, stream, payload))

    def message(self, stream, data):
        self.send(h2.DATA, 0, stream, framed(data))

    def answer(self, stream, data=b""):
        """Sends a complete, successful response to a unary call."""
        self.head(stream)
        self.message(stream, data)
        self.end(stream)

    def vanish(self):
        """Drops all further packets from the client, like a firewall that has forgotten the connection."""
        drop_packets(self.writer.get_extra_info("socket"))

    async def until_gone(self):
        """Discards input until the client closes the connection."""
        with contextlib.suppress(ConnectionError):
            while await self.reader.read(1 << 16):
                pass


def answering(answer):
    """Returns a script that calls answer(peer, stream number, headers, DATA) for each unary call."""

    async def script(peer):
        await peer.greet()
        while True:
            answer(peer, *await peer.request())

    return script


@answering
def answers(peer, stream, fields, data):
    """The script of a correct server. It acts as a store at revision 5, and responds to reads, writes, lease renewals
    and watches.
    """
    header = pb.ResponseHeader(revision=5)
    if fields[":path"] == WATCH.path:
        peer.head(stream)
        peer.message(stream, pb.WatchResponse(header=header, created=True).SerializeToString())
    elif fields[":path"] == LEASE_KEEP_ALIVE.path:
        lease_id = pb.LeaseKeepAliveRequest.FromString(data[5:]).ID
        peer.answer(stream, pb.LeaseKeepAliveResponse(header=header, ID=lease_id, TTL=9).SerializeToString())
    else:
        peer.answer(stream, pb.PutResponse(header=header).SerializeToString())


@dataclass
class RunningServer:
    """The endpoint and connection counts of a running server."""

    endpoint: str
    connections: int = 0
    open_connections: int = 0


@contextlib.asynccontextmanager
async def serving(*scripts, host="127.0.0.1", path="", context=None):
    """Starts a server. The first script handles the first connection, and so on; the last script handles all further
    connections. A connection is closed when its script returns, and a script's exceptions are raised in the test. If
    `path` is given, the server listens on that Unix socket."""
    running = RunningServer("")
    tasks = set()

    async def handle(reader, writer):
        script = scripts[min(running.connections, len(scripts) - 1)]
        running.connections += 1
        running.open_connections += 1
        task = asyncio.current_task()
        tasks.add(task)
        try:
            await script(Peer(reader, writer))
        except asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError:
            pass  # the client left
        finally:
            running.open_connections -= 1
            writer.close()

    if path:
        server = await asyncio.start_unix_server(handle, path)
        running.endpoint = f"unix://{path}"
    else:
        server = await asyncio.start_server(handle, host, 0, ssl=context)
        address = server.sockets[0].getsockname()
        running.endpoint = f"[{address[0]}]:{address[1]}" if ":" in host else f"{host}:{address[1]}"
    try:
        yield running
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks)


async def run_program(program, endpoint):
    """Runs Python source in a subprocess, with the endpoint as its argument. Returns its stdout and stderr."""
    command, pipe = [sys.executable, "-c", program, endpoint], asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    output, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return output.decode(), errors.decode()
