"""kvstore/transport/wire/http1_bridge.py: plain HTTP requests over HTTP/2. Section numbers are RFC 9113's."""

import asyncio
import socket

import pytest

from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.http1_bridge import Malformed, ReplyHead, ReplyReader, request_head
from kvstore.transport.wire.limits import Limits
from kvstore.transport.wire.server import serve
from tests.unit.wire.peer import Peer, read_frame

GET = ((b":method", b"GET"), (b":scheme", b"https"), (b":path", b"/version"), (b":authority", b"h:1"))


def test_request_head():
    fields = [*GET, (b"cookie", b"a=1"), (b"accept", b"*/*"), (b"cookie", b"b=2"), (b"te", b"trailers")]
    assert request_head(fields, has_body=False) == (
        # 8.2.3: cookie fields are joined.
        b"GET /version HTTP/1.1\r\nhost: h:1\r\naccept: */*\r\ncookie: a=1; b=2\r\nconnection: close\r\n\r\n"
    )
    assert b"transfer-encoding: chunked\r\n" in request_head([*GET, (b"content-length", b"5")], has_body=True)


@pytest.mark.parametrize(
    "fields",
    [
        [*GET, (b"x", b"1\r\nhost: other")],  # 8.2.1
        [*GET, (b"x", b" 1")],
        [*GET, (b"X", b"1")],
        [*GET, (b"x y", b"1")],
        [*GET, (b"connection", b"close")],  # 8.2.2
        [*GET, (b"transfer-encoding", b"chunked")],
        [*GET, (b"te", b"gzip")],
        [(b"accept", b"*/*"), *GET],  # 8.3
        [*GET, (b":path", b"/other")],
        GET[:2],  # 8.3.1
        [*GET[:2], (b":path", b"/ HTTP/1.1\t")],
        GET[1:],
    ],
)
def test_malformed_requests(fields):
    with pytest.raises(Malformed):
        request_head(fields, has_body=False)


def replies(data, *, is_head_request=False, size=1):
    """Parses `data` in fragments of `size` bytes. Returns the status codes, the body and whether the reply ended."""
    reader, parts = ReplyReader(is_head_request=is_head_request), []
    for at in range(0, len(data), size):
        parts += reader.feed(data[at : at + size])
    heads = [part.status for part in parts if isinstance(part, ReplyHead)]
    return heads, b"".join(part for part in parts if isinstance(part, bytes)), reader.has_ended


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_reply_reader_with_any_fragmentation(size):
    length = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n"
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n"
    assert replies(length + b"abcde", size=size) == ([200], b"abcde", True)
    assert replies(length + b"abcd", size=size) == ([200], b"abcd", False)
    assert replies(length, is_head_request=True, size=size) == ([200], b"", True)
    assert replies(chunked, size=size) == ([200], b"abcde", False)
    assert replies(chunked + b"0\r\n\r\n", size=size) == ([200], b"abcde", True)
    interim = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n"
    assert replies(interim, size=size) == ([100, 204], b"", True)
    assert replies(b"HTTP/1.1 200 OK\r\n\r\nabc", size=size) == ([200], b"abc", False)


class Server(asyncio.Protocol):
    """An HTTP/1.1 server whose behavior depends on the request path."""

    instances: list[Server]

    def __init__(self):
        self.instances.append(self)
        self.request = b""
        self.lost = []  # the argument of each connection_lost() call
        self.is_paused = False
        self.transport = None

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.request += data
        path = self.request.split(b" ")[1]
        if path == b"/much":
            self.transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3000000\r\n\r\n" + bytes(2_000_000))
        elif path == b"/broken":
            self.transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort")
            self.transport.close()
        elif path == b"/slow":
            if len(self.request) < 1000:
                self.transport.pause_reading()
        elif path != b"/silent" and self.request.endswith(
            b"0\r\n\r\n" if b"chunked" in self.request else b"\n"
        ):
            self.transport.write(
                b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno"
            )

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False
        self.transport.write(bytes(1_000_000))  # the rest of the reply to /much

    def connection_lost(self, error):
        self.lost.append(error)


class Client(Peer):
    """Sends frames over a real socket to a server that also serves plain HTTP."""

    def __init__(self, reader, writer):
        super().__init__(greet=False)
        self.reader, self.writer = reader, writer
        writer.write(h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0))

    def feed(self, data):
        self.writer.write(data)

    def get(self, stream, path, flags=h2.END_STREAM, **extra):
        fields = {":method": "GET", ":scheme": "http", ":path": path, ":authority": "h", **extra}
        self.send(h2.HEADERS, h2.END_HEADERS | flags, stream, self.encoder.encode(list(fields.items())))

    async def frame(self, *kinds):
        """Returns the next frame of one of these kinds."""
        async with asyncio.timeout(10):
            while (frame := await read_frame(self.reader)).kind not in kinds:
                pass
            return frame


@pytest.fixture
async def client():
    Server.instances = []
    sock = socket.create_server(("127.0.0.1", 0))
    sock.setblocking(False)
    listener = await serve(sock, {}, http1_factory=Server, limits=Limits(stream_window_bytes=1 << 16))
    reader, writer = await asyncio.open_connection(*sock.getsockname())
    yield Client(reader, writer)
    writer.close()
    await listener.close(0.1)


async def test_get(client):
    client.get(1, "/version")
    head = await client.frame(h2.HEADERS)
    assert client.headers_of(head) == {":status": "404", "content-length": "2"}, (
        "8.2.2: the connection header is removed"
    )
    assert (await client.frame(h2.DATA)).payload == b"no"
    assert (await client.frame(h2.DATA)).flags == h2.END_STREAM
    client.get(3, "/again")
    assert (await client.frame(h2.HEADERS)).stream == 3
    assert Server.instances[0].lost == [None]


async def test_request_body_is_forwarded(client):
    client.get(1, "/put", flags=0)
    client.send(h2.DATA, 0, 1, b"abc")
    client.send(h2.DATA, h2.END_STREAM, 1, b"de")
    await client.frame(h2.HEADERS)
    assert Server.instances[0].request.endswith(b"\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n")


async def test_malformed_request_is_answered_without_the_server(client):
    client.get(1, "/version", upgrade="websocket")
    assert client.headers_of(await client.frame(h2.HEADERS))[":status"] == "400"  # 8.1.1
    assert Server.instances == []


async def test_incomplete_reply_resets_the_stream(client):
    client.get(1, "/broken")
    assert (await client.frame(h2.DATA)).payload == b"short"
    reset = await client.frame(h2.RST_STREAM, h2.DATA)
    assert (reset.kind, reset.payload) == (h2.RST_STREAM, h2.U32.pack(h2.INTERNAL_ERROR))  # 8.1


async def test_the_server_waits_for_a_client_that_does_not_read(client):
    client.get(1, "/much")
    received = 0
    while received < h2.DEFAULT_WINDOW:
        received += len((await client.frame(h2.DATA)).payload)
    assert Server.instances[0].is_paused
    client.send(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(1 << 24))
    client.send(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(1 << 24))
    while received < 3_000_000:
        received += len((await client.frame(h2.DATA)).payload)


async def test_window_opens_only_when_the_server_reads(client):
    client.get(1, "/slow", flags=0)
    for _ in range(4):
        client.send(h2.DATA, 0, 1, bytes(15_000))
    client.send(h2.PING, 0, 0, bytes(8))
    while (frame := await client.frame(h2.PING, h2.WINDOW_UPDATE)).kind != h2.PING:
        assert frame.stream == 0
    (server,) = Server.instances
    assert len(server.request) < 1000
    server.transport.resume_reading()
    while (await client.frame(h2.WINDOW_UPDATE)).stream != 1:
        pass


async def test_a_reset_ends_the_request(client):
    client.get(1, "/silent")
    client.send(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.CANCEL))
    client.get(3, "/version")
    await client.frame(h2.HEADERS)
    assert isinstance(Server.instances[0].lost[0], ConnectionResetError)
