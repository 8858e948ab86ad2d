"""Clients that make a member buffer data and then stall, for use against a member that the test has started.

Each kind of client is a number of connections and the bytes that each of them sends. No client reads."""

import base64
import contextlib
import gzip
import json
import socket

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import frame, literal
from kvstore.transport.wire.messages import PREFIX
from tests.integration.abuse.attacks import PUT, RANGE, WATCH

MB = 10**6
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
KEYS = {b"big/%05d" % number: bytes(1000) for number in range(20_000)} | {b"large": bytes(MB)}
"""The data that the clients read."""


def as_json(**fields):
    return json.dumps(fields, default=lambda value: base64.b64encode(value).decode()).encode()


def keys(count):
    return {"key": b"big/", "range_end": b"big0", "limit": count}


def post(path, body, *, missing_bytes=0, headers=""):
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\n{headers}"
    return f"{head}Content-Length: {len(body) + missing_bytes}\r\n\r\n".encode() + body


def websocket(path, message, *, missing_bytes=0):
    """Returns the handshake and one message, whose mask is zero."""
    head = (
        f"GET /v3/{path} HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: upgrade\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    return head.encode() + b"\x81\xff" + (len(message) + missing_bytes).to_bytes(8) + bytes(4) + message


def http2(path, data, *, streams=1, ends=True, window=0, kind="application/grpc", field=lambda number: b""):
    """Returns a connection's preface and its requests. `field` returns a further header field for a stream."""
    head = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "localhost",
        "content-type": kind,
    }
    block = b"".join(literal(name, value) for name, value in head.items())
    frames = [
        h2.PREFACE,
        frame(h2.SETTINGS, 0, 0, h2.SETTING.pack(h2.INITIAL_WINDOW_SIZE, window)),
        frame(h2.WINDOW_UPDATE, 0, 0, h2.U32.pack(h2.WINDOW_MAX - h2.DEFAULT_WINDOW)),
    ]
    for number in range(1, 2 * streams, 2):
        frames.append(frame(h2.HEADERS, h2.END_HEADERS, number, block + field(number)))
        for at in range(0, len(data), h2.MAX_FRAME_BYTES):
            flags = h2.END_STREAM if ends and at + h2.MAX_FRAME_BYTES >= len(data) else 0
            frames.append(frame(h2.DATA, flags, number, data[at : at + h2.MAX_FRAME_BYTES]))
    return b"".join(frames)


def framed(message):
    return PREFIX.pack(0, message.ByteSize()) + message.SerializeToString()


def watches(count, key_bytes=8):
    keys = (b"%0*d" % (key_bytes, number) for number in range(count))
    return b"".join(framed(pb.WatchRequest(create_request={"key": key})) for key in keys)


def long_field(size):
    return lambda number: literal("x", f"{number:0{size}}")


HISTORY = {"key": b"big/", "range_end": b"big0", "start_revision": 1}
LONG_HEAD = b"GET /version HTTP/1.1\r\nHost: localhost\r\n" + b"".join(
    b"X-%d: %s\r\n" % (number, b"v" * 8000) for number in range(120)
)
CLIENTS = {
    "gRPC ranges, closed window": lambda: (300, http2(RANGE, framed(pb.RangeRequest(**keys(1000))))),
    "gRPC ranges, full socket": lambda: (
        80,
        http2(RANGE, framed(pb.RangeRequest(**keys(1000))), streams=12, window=h2.WINDOW_MAX),
    ),
    "gRPC watches": lambda: (300, http2(WATCH, framed(pb.WatchRequest(create_request=HISTORY)), ends=False)),
    "gRPC requests behind unread responses": lambda: (
        4,
        http2(RANGE, framed(pb.RangeRequest(**keys(1000) | {"range_end": b"c" * 500_000})), streams=200),
    ),
    "unfinished small gRPC requests": lambda: (
        12,
        http2(PUT, PREFIX.pack(0, 31_000) + bytes(30_000), streams=1000, ends=False),
    ),
    "unfinished gRPC stream messages": lambda: (
        300,
        http2(WATCH, PREFIX.pack(0, MB + 1) + bytes(MB), ends=False),
    ),
    "cached gRPC headers": lambda: (
        50,
        http2(RANGE, framed(pb.RangeRequest(key=b"none")), streams=1000, window=999, field=long_field(3500)),
    ),
    "long gRPC headers": lambda: (3, http2(WATCH, b"", streams=8000, field=long_field(15_000))),
    "JSON ranges of 20 MB": lambda: (20, post("kv/range", as_json(**keys(0)))),
    "JSON ranges of 2 MB": lambda: (200, post("kv/range", as_json(**keys(1900))) * 4),
    "JSON ranges over HTTP/2": lambda: (
        3,
        http2("/v3/kv/range", as_json(**keys(1000)), streams=100, kind="application/json"),
    ),
    "JSON watches": lambda: (100, post("watch", as_json(create_request=HISTORY))),
    "unfinished JSON bodies": lambda: (150, post("kv/put", b" " * 3 * MB, missing_bytes=1)),
    "unfinished compressed JSON bodies": lambda: (
        150,
        post(
            "kv/put", gzip.compress(b" " * 3 * MB)[:-8], missing_bytes=8, headers="Content-Encoding: gzip\r\n"
        ),
    ),
    "unfinished JSON stream messages": lambda: (
        150,
        post("watch", b'{"a":"' + b"a" * 3 * MB, missing_bytes=1),
    ),
    "JSON transactions of empty operations": lambda: (
        8,
        post("kv/txn", b'{"success":[' + b"{}," * 1_300_000 + b"{}]}"),
    ),
    "gRPC transactions of empty compares": lambda: (
        8,
        http2("/etcdserverpb.KV/Txn", PREFIX.pack(0, 2 * MB) + b"\x0a\x00" * MB),
    ),
    "WebSocket ranges": lambda: (30, websocket("kv/range", as_json(**keys(10_000)))),
    "unfinished WebSocket messages": lambda: (150, websocket("watch", b" " * 3 * MB, missing_bytes=1)),
    "unfinished HTTP headers": lambda: (400, LONG_HEAD),
    "pipelined HTTP headers": lambda: (
        20,
        post("watch", as_json(create_request={"key": b"none"})) + (LONG_HEAD + b"\r\n") * 20,
    ),
    "gRPC gets of a large value": lambda: (300, http2(RANGE, framed(pb.RangeRequest(key=b"large")))),
    "gRPC range streams": lambda: (
        300,
        http2(RANGE + "Stream", framed(pb.RangeRequest(**keys(0))), window=h2.WINDOW_MAX),
    ),
    "idle watch streams": lambda: (20, http2(WATCH, watches(1), streams=9000, ends=False, window=999)),
    "idle watches": lambda: (8, http2(WATCH, watches(30_000), ends=False, window=h2.WINDOW_MAX)),
    "idle watches of long keys": lambda: (40, http2(WATCH, watches(8, 500_000), ends=False, window=999)),
    "idle JSON watches": lambda: (15_000, post("watch", as_json(create_request={"key": b"none"}))),
    "idle JSON watches over HTTP/2": lambda: (
        20,
        http2(
            "/v3/watch",
            as_json(create_request={"key": b"a"}),
            streams=900,
            window=999,
            kind="application/json",
        ),
    ),
    "unread lease renewals": lambda: (
        2,
        http2(KEEP_ALIVE, framed(pb.LeaseKeepAliveRequest(ID=1)) * 130_000, streams=8, ends=False),
    ),
    "pages": lambda: (400, b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n" * 100),
}


@contextlib.contextmanager
def stalled(endpoint, count, data):
    """Opens `count` connections that send `data`, and yields their sockets. The member may close any of them."""
    host, port = endpoint.rsplit(":", 1)
    with contextlib.ExitStack() as stack:
        sockets = []
        for _ in range(count):
            sock = stack.enter_context(socket.socket())
            # Small segments keep the kernel's send buffer small, so the responses wait in the member, as on a network.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
            sock.settimeout(60)
            sock.connect((host, int(port)))
            with contextlib.suppress(ConnectionError):
                sock.sendall(data)
            sockets.append(sock)
        yield sockets
