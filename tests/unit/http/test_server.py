"""Tests the HTTP server on the client port. Its modules are imported at the first request, and no request data may be
lost during the import.
"""

import asyncio
import gzip
import json

import pytest

from kvstore.member.http.connection import BUFFER_BYTES_MAX
from kvstore.member.http.pages import Page, Route
from kvstore.pb.etcdserverpb_pb2 import PutRequest, PutResponse
from kvstore.rpc import UnaryMethod
from tests.unit.http.harness import http_server

METHODS = {
    "/etcdserverpb.KV/Put": UnaryMethod(
        lambda call, data: call.reply(
            PutResponse(prev_kv={"version": len(PutRequest.FromString(data).value)}).SerializeToString()
        )
    )
}


@pytest.fixture
async def server():
    async with http_server(METHODS) as started:
        yield started


async def exchange(server, head, body=b"", fields=""):
    """Sends one raw request on a new connection. Returns the status and the body of the response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    writer.write(f"{head} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n{fields}{length}\r\n".encode() + body)
    response = await reader.read()
    writer.close()
    headers, _, rest = response.partition(b"\r\n\r\n")
    return int(headers.split()[1]), rest


async def test_first_request_larger_than_the_buffer(server):
    body = json.dumps({"value": "eHh4" * 200_000}).encode()
    assert len(body) > 10 * BUFFER_BYTES_MAX
    status, reply = await exchange(server, "POST /v3/kv/put", body)
    assert (status, json.loads(reply)) == (200, {"prev_kv": {"version": "600000"}})


async def test_the_command_line_is_served_without_bucket_secrets(server, monkeypatch):
    url = "s3://backup/kv?region=eu-west-1&secret_access_key="
    monkeypatch.setattr("sys.argv", ["kvstore", "--archive-url", f"{url}a", f"--archive-url={url}b"])
    command_line = json.loads((await exchange(server, "GET /debug/vars"))[1])["cmdline"]
    assert command_line == ["kvstore", "--archive-url", f"{url}xxxxx", f"--archive-url={url}xxxxx"]


async def test_pages(server):
    status, body = await exchange(server, "GET /version")
    assert status == 200 and json.loads(body)["etcdserver"] == "3.6.1"
    _, body = await exchange(server, "GET /debug/vars")
    assert json.loads(body)["raft.status"] == {"id": "9", "term": 2, "commit": 6, "applied": 5, "lead": "9"}
    assert json.loads((await exchange(server, "GET /openapi.json"))[1])["openapi"].startswith("3.")
    assert (await exchange(server, "GET /docs"))[1].startswith(b"<!doctype html>")
    assert await exchange(server, "HEAD /version") == (200, b"")


async def test_connections_while_loading(server):
    """One of the connections is aborted before the server has loaded."""
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /livez HTTP/1.1\r\n")
    writer.transport.abort()
    responses = await asyncio.gather(*(exchange(server, "GET /livez") for _ in range(5)))
    assert responses == [(200, b"ok\n")] * 5


async def test_large_pages_are_compressed(server):
    text = "up 1\n" * 1000

    async def metrics(query):
        return Page(text)

    server.routes.append(Route("/metrics", metrics))
    for accepted in ("deflate, gzip;q=0.5", "GZIP", "gzip; q=1.0"):
        status, body = await exchange(server, "GET /metrics", fields=f"Accept-Encoding: {accepted}\r\n")
        assert (status, gzip.decompress(body)) == (200, text.encode())
    for refused in ("identity", "gzip;q=0", "gzip; q=0.000", "x-gzip-not"):
        response = await exchange(server, "GET /metrics", fields=f"Accept-Encoding: {refused}\r\n")
        assert response == (200, text.encode())


async def test_loading_is_retried_after_a_failure(server, monkeypatch):
    def fail(name):
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr("kvstore.member.http.server.importlib.import_module", fail)
        with pytest.raises(OSError, match="Too many"):
            await server.load()
    assert await exchange(server, "GET /livez") == (200, b"ok\n")
