"""HTTP connections count what they hold, hold no buffers while they are idle, and are closed above the budget."""

import asyncio
import contextlib
import gzip
import json
import time
import zlib
from unittest.mock import Mock

import aiohttp
import pytest

from kvstore.member.http.json_mapping import BadRequest, check_size
from kvstore.pb.etcdserverpb_pb2 import RangeRequest, RangeResponse
from kvstore.rpc import StreamMethod, UnaryMethod
from kvstore.transport.wire.client_memory import ClientMemory
from tests.unit.http.harness import http_server

pytestmark = pytest.mark.asyncio
PUT = json.dumps({"key": "AAAA", "value": "A" * 400_000}).encode()
WATCH = json.dumps({"create_request": {"key": "A" * 20_000}})
METHODS = {
    "/etcdserverpb.KV/Put": UnaryMethod(lambda call, data: call.reply(b"")),
    "/etcdserverpb.Watch/Watch": StreamMethod(lambda call: Mock(message=lambda data: call.send(b""))),
}


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


async def test_idle_connections_hold_no_buffers():
    memory = ClientMemory()
    async with http_server(METHODS, memory=memory) as server, aiohttp.ClientSession() as session:
        url = f"http://127.0.0.1:{server.port}"
        for path, options in [("kv/put", {}), ("kv/put", {"compress": "gzip"}), ("missing", {})]:
            async with session.post(f"{url}/v3/{path}", data=PUT, **options) as response:
                await response.read()
            await until(lambda: memory.accounts.held_bytes == 0)
        async with session.ws_connect(f"{url}/v3/watch", autoping=False) as socket:
            await socket.send_str(WATCH)
            assert await socket.receive_json() == {"result": {}}
            for _ in range(200):
                await socket.ping(bytes(100))
                assert (await socket.receive()).type == aiohttp.WSMsgType.PONG
            await until(lambda: memory.accounts.held_bytes == 0)
    await until(lambda: not memory.accounts.open)
    assert memory.accounts.resident_bytes == memory.accounts.sent_bytes == memory.accounts.reserved_bytes == 0


async def test_the_oldest_unfinished_upload_is_closed():
    memory = ClientMemory(
        1 << 20, spare_bytes=lambda: 1_095_000 - memory.accounts.held_bytes, now=time.monotonic
    )
    async with (
        http_server(METHODS, memory=memory) as server,
        contextlib.AsyncExitStack() as stack,
    ):
        await server.load()
        clients = []
        for _ in range(11):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            stack.callback(writer.close)
            clients.append((reader, writer))
            writer.write(b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 100002\r\n\r\n")
            for _ in range(20):
                before = memory.accounts.held_bytes
                writer.write(b" " * 5000)
                await until(lambda before=before: memory.accounts.held_bytes != before)
        with contextlib.suppress(ConnectionResetError):
            assert await clients[0][0].read() == b""
        reader, writer = clients[1]
        writer.write(b"{}")
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"


async def test_only_requests_beyond_the_largest_transaction_are_too_large_to_parse():
    operation = {"request_range": dict.fromkeys(RangeRequest.DESCRIPTOR.fields_by_name, '{,["\\' * 9)}
    check_size(json.dumps({"success": [operation] * 100}).encode(), 100)
    for value in ({"success": [{}] * 201}, {"unknown": [0] * 1601}, {"unknown": [[[]]] * 600}):
        with pytest.raises(BadRequest, match="more JSON objects or values"):
            check_size(json.dumps(value).encode(), 100)


async def test_a_large_response_ends_for_an_http_1_0_client_with_keep_alive():
    reply = RangeResponse(kvs=[{"value": bytes(100_000)}] * 20).SerializeToString()
    methods = {"/etcdserverpb.KV/Range": UnaryMethod(lambda call, data: call.reply(reply))}
    async with http_server(methods) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"POST /v3/kv/range HTTP/1.0\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\n{}")
        response = await asyncio.wait_for(reader.read(), 10)
        writer.close()
    assert len(json.loads(response.partition(b"\r\n\r\n")[2])["kvs"]) == 20


@pytest.mark.parametrize(
    ("encoding", "body", "status"),
    [
        ("gzip", gzip.compress(PUT), 200),
        ("deflate", zlib.compress(PUT), 200),
        ("deflate", zlib.compress(PUT, wbits=-15), 200),
        ("gzip", gzip.compress(PUT[: 128 << 10]) + gzip.compress(PUT[128 << 10 :]), 200),
        ("gzip", gzip.compress(bytes(50 << 20)), 413),
        ("gzip", PUT, 400),
        ("gzip", gzip.compress(PUT)[:100], 400),
    ],
    ids=["gzip", "deflate", "raw deflate", "two members", "too large", "not compressed", "truncated"],
)
async def test_a_compressed_body_is_decompressed_up_to_the_limit(encoding, body, status):
    async with http_server(METHODS) as server, aiohttp.ClientSession() as session:
        url = f"http://127.0.0.1:{server.port}/v3/kv/put"
        async with session.post(url, data=body, headers={"Content-Encoding": encoding}) as response:
            assert response.status == status


async def test_a_client_that_leaves_during_a_download_is_not_an_error(caplog):
    reply = RangeResponse(kvs=[{"value": bytes(10_000)}] * 1000).SerializeToString()
    methods = {"/etcdserverpb.KV/Range": UnaryMethod(lambda call, data: call.reply(reply))}
    memory = ClientMemory()
    async with http_server(methods, memory=memory) as server:
        for size in range(1, 3_000_000, 150_000):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(b"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}")
            await reader.readexactly(size)
            writer.transport.abort()
        await until(lambda: not memory.accounts.open)
    assert "internal error" not in caplog.text
