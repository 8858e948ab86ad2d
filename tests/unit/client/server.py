"""An HTTP/2 server whose behaviour, right or wrong, is scripted by a test."""

import asyncio
import contextlib
import ctypes
import socket
import struct
import sys
from dataclasses import dataclass

from hpack import Decoder

from kvstore.client.rpc.methods import LEASE_KEEP_ALIVE, WATCH
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import frame
from tests.unit.client.wire import Server
from tests.unit.wire.peer import framed, read_frame

SO_ATTACH_FILTER = 26  # asm-generic/socket.h


def drop_packets(sock):
    """The kernel drops what arrives for this socket before TCP sees it. Of one that listens: attempts to connect."""
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # BPF: return 0
    program = struct.pack("HP", 1, ctypes.addressof(drop_all))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


class Peer(Server):
    """The server's side of one connection."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self._decoder = Decoder()

    async def greet(self, settings=b""):
        assert await self.reader.readexactly(len(h2.PREFACE)) == h2.PREFACE
        self.say(frame(h2.SETTINGS, 0, 0, settings))

    async def next(self, *kinds):
        """The next frame of one of these kinds. Answers a ping that is not asked for."""
        while True:
            found = await read_frame(self.reader)
            if found.kind in (h2.PING, h2.SETTINGS) and found.flags & h2.ACK:
                continue
            if found.kind in kinds:
                return found
            if found.kind == h2.PING:
                self.say(frame(h2.PING, h2.ACK, 0, found.payload))

    async def request(self):
        """Reads the next unary call. Returns its stream number, headers and DATA."""
        head = await self.next(h2.HEADERS)
        fields = {str(name): str(value) for name, value in self._decoder.decode(head.payload)}
        data = await self.next(h2.DATA)
        assert data.stream == head.stream
        return head.stream, fields, data.payload

    def say(self, *data):
        self.writer.write(b"".join(data))

    def send(self, kind, flags, stream, payload=b""):
        self.say(frame(kind, flags, stream, payload))

    def message(self, stream, data):
        self.send(h2.DATA, 0, stream, framed(data))

    def answer(self, stream, data=b""):
        self.head(stream)
        self.message(stream, data)
        self.end(stream)

    def vanish(self):
        """From here on no packet reaches this side, as behind a firewall that has forgotten the connection."""
        drop_packets(self.writer.get_extra_info("socket"))

    async def until_gone(self):
        with contextlib.suppress(ConnectionError):
            while await self.reader.read(1 << 16):
                pass


def answering(answer):
    """A script that calls answer(peer, stream number, headers, DATA) for each unary call."""

    async def script(peer):
        await peer.greet()
        while True:
            answer(peer, *await peer.request())

    return script


@answering
def answers(peer, stream, fields, data):
    """A store at revision 5, for reads, writes, lease renewals and watches."""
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
class Running:
    endpoint: str
    connections: int = 0
    open_connections: int = 0


@contextlib.asynccontextmanager
async def serving(*scripts, host="127.0.0.1", path="", context=None):
    """Starts a server. The first script handles the first connection, and so on; the last one handles all further
    connections. A connection is closed at the end of its script. Exceptions of scripts are raised in the test. path:
    listen on this Unix socket instead."""
    running = Running("")
    tasks = set()

    async def meet(reader, writer):
        script = scripts[min(running.connections, len(scripts) - 1)]
        running.connections += 1
        running.open_connections += 1
        task = asyncio.current_task()
        tasks.add(task)
        try:
            await script(Peer(reader, writer))
        except (asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            pass  # the client left
        finally:
            running.open_connections -= 1
            writer.close()

    if path:
        server = await asyncio.start_unix_server(meet, path)
        running.endpoint = f"unix://{path}"
    else:
        server = await asyncio.start_server(meet, host, 0, ssl=context)
        address = server.sockets[0].getsockname()
        running.endpoint = f"[{address[0]}]:{address[1]}" if ":" in host else f"{host}:{address[1]}"
    try:
        yield running
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks)


async def run_beside(program, endpoint):
    """Runs Python source with a server's endpoint as its argument. Returns what it prints, and its errors."""
    command, pipe = [sys.executable, "-c", program, endpoint], asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    printed, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return printed.decode(), errors.decode()
