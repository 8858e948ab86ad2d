"""Message framing in the built-in proxy: where requests and responses end, and which connections are reused."""

import asyncio
import contextlib
import random
import re
import socket
import struct

import pytest
from aiohttp import web

from kvstore.services.proxy.connection import Connection
from kvstore.services.proxy.messages import InvalidMessage, Request, Response
from tests.support.depth import scaled
from tests.support.routing.instances import local_proxy, name_responder, raw_responder, read_head
from tools.launcher.waiting import until

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
CLOSING_GET = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: x\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
SURPLUS = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwrong"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
CHUNKED_TWICE = CHUNKED[:-2] + b"Transfer-Encoding: chunked\r\n\r\n"


def scripted_handler(*responses):
    """Returns a handler that sends the next of `responses` after each request head, and the list of its connections'
    writers. A response of None closes the connection instead."""
    remaining, writers = list(responses), []

    async def serve(reader, writer):
        writers.append(writer)
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n") and (response := remaining.pop(0)) is not None:
                writer.write(response)
        writer.close()

    return serve, writers


def without_heads(data):
    """Replaces each response head with its status in brackets."""
    return re.sub(rb"(?s)HTTP/1\.[01] (\d+) .*?\r\n\r\n", rb"[\1]", data)


async def test_pipelined_requests_are_answered_in_order():
    async def echo(request):
        return web.Response(body=request.method.encode() + await request.read())

    large = b"x" * 300_000
    requests = [
        POST + b"Content-Length: %d\r\n\r\n%b" % (len(GET), GET),
        b"\r\n" + GET.replace(b"GET", b"HEAD"),
        POST + b"Transfer-Encoding: chunked\r\n\r\n1;a=b\r\na\r\n2\r\nbc\r\n0\r\nTrailer: 1\r\n\r\n",
        POST + b"Content-Length: 300000\r\n\r\n" + large,
        POST + b"Connection: Upgrade, Content-Length\r\nUpgrade: h2c\r\nContent-Length: 1\r\n\r\nd",
        CLOSING_GET,
        GET,
    ]
    async with local_proxy(echo) as local:
        received = without_heads(await local.exchange(b"".join(requests)))
    assert received == b"[200]POST%b[200][200]POSTabc[200]POST%b[200]POSTd[200]GET" % (GET, large)


@pytest.mark.parametrize("seed", range(scaled(30)))
async def test_requests_do_not_depend_on_how_the_input_is_split(seed):
    data = (
        b"\r\n\r\nPUT /a HTTP/1.1\r\nEmpty:\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"4\r\n\r\n\r\n\r\nA\r\n0123456789\r\n0\r\nA: b\r\n\r\n" + POST + b"Content-Length: 2\r\n\r\nhi" + GET
    )
    connection, rng, received = Connection(), random.Random(seed), []

    async def read():
        for _ in range(3):
            request, body = Request(connection), b""
            await request.read_head(30)
            while part := await request.read():
                body += part
            received.append((request.method, request.target, request.authority, len(request.lines), body))

    read_task = asyncio.create_task(read())
    while data:
        size = rng.randint(1, seed + 1)
        connection.data_received(data[:size])
        data = data[size:]
        await asyncio.sleep(0)
    await asyncio.wait_for(read_task, 10)
    assert received == [
        ("PUT", b"/a", b"x", 3, b"\r\n\r\n0123456789"),
        ("POST", b"/", b"x", 2, b"hi"),
        ("GET", b"/", b"x", 1, b""),
    ]
    assert not connection.buffer


@pytest.mark.parametrize(
    "data",
    [
        b"GET *a HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: 2130706433/.apps.example\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: \xff.apps.example\r\n\r\n",
        b"GET http://a,b/ HTTP/1.1\r\nHost: x\r\n\r\n",
        POST + b"Transfer-Encoding: chunked\r\n\r\n0\r\nContent-Length : 5\r\n\r\n",
        POST + (b"A: %b\r\n" % (b"a" * 14000)) * 5 + b"\r\n",
    ],
    ids=["target", "host", "non-ASCII host", "URL", "trailer", "total size"],
)
async def test_invalid_request_is_rejected(data):
    connection = Connection()
    connection.buffer += data
    request = Request(connection)
    with pytest.raises(InvalidMessage):
        await request.read_head(16384)
        await request.read()


async def test_control_characters_are_removed_from_the_reason_phrase():
    async with local_proxy(raw_responder(OK.replace(b"OK", b"O\x14K"))) as local:
        assert (await local.exchange(CLOSING_GET)).startswith(b"HTTP/1.1 200 OK\r\n")


@pytest.mark.parametrize("part_bytes", [1, 2, 3, 7, 1000])
async def test_folded_response_header_is_unfolded(part_bytes):
    data = b"HTTP/1.1 200 OK\r\nPolicy: a;\r\n  b;\n\tc\r\nContent-Length:\r\n 3\r\n\r\n\n x"
    connection = Connection()
    response = Response(connection)
    read_task = asyncio.create_task(response.read_head("GET"))
    for start in range(0, len(data), part_bytes):
        connection.data_received(data[start : start + part_bytes])
        await asyncio.sleep(0)
    await asyncio.wait_for(read_task, 10)
    assert [line for _, line in response.lines] == [b"Policy: a; b; c\r\n", b"Content-Length: 3\r\n"]
    assert await response.read_all() == b"\n x"


@pytest.mark.parametrize("method", [b"LIST", b"PROPFIND", b"DESCRIBE", b"VERSION-CONTROL"])
async def test_uncommon_method_is_forwarded_with_its_body(method):
    async def echo(reader, writer):
        request_line = (await read_head(reader)).partition(b"\r\n")[0]
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + request_line + await reader.readexactly(2))

    async with local_proxy(echo) as local:
        received = await local.exchange(method + b" /a HTTP/1.0\r\nContent-Length: 2\r\n\r\nhi")
    assert without_heads(received) == b"[200]" + method + b" /a HTTP/1.1hi"


async def test_header_without_an_end_is_rejected_at_the_limit():
    connection = Connection()
    read_task = asyncio.create_task(Request(connection).read_head(100))
    for part in (POST, b"X: ", *[b"x" * 10] * 10):
        connection.data_received(part)
        await asyncio.sleep(0)
    with pytest.raises(InvalidMessage, match="longer than 100"):
        await asyncio.wait_for(read_task, 10)


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET /\r\n\r\n",
        GET.replace(b"GET", b"head"),
        GET.replace(b"GET", b"LI\rST"),
        GET.replace(b"GET", b""),
        POST + b"Transfer-Encoding: chunked\r\n" * 2 + b"\r\n0\r\n\r\n",
        POST + b"Host: y\r\n\r\n",
        POST + b"X: 1\r\n" * 200 + b"\r\n",
        POST + b"X: a\r\n b\r\n\r\n",
        POST + b"Content-Length: +1\r\n\r\nx",
        POST + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        POST + b"Transfer-Encoding:\r\nContent-Length: 1\r\n\r\nx",
        POST.replace(b"1.1", b"1.0") + b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        *(
            POST + b"Transfer-Encoding: chunked\r\n\r\n" + body
            for body in (
                b"1\nx\r\n0\r\n\r\n",
                b"1\r\nxy\r\n0\r\n\r\n",
                b"1;\r\r\nx\r\n",
                b"0\r\n",
                b"1" * 20_000,
            )
        ),
    ],
    ids=range(18),
)
async def test_invalid_request_ends_the_connection_after_earlier_responses(request_bytes):
    async with local_proxy(name_responder("a")) as local:
        received = without_heads(await local.exchange(GET + request_bytes + GET))
    assert re.fullmatch(rb"\[200\]a\[400\]kvstore: .*\n", received)


@pytest.mark.parametrize(
    ("method", "response", "expected", "connection_count"),
    [
        (b"HEAD", OK[:-2], b"[200]", 1),
        (b"HEAD", CHUNKED, b"[200]", 1),
        (b"HEAD", b"HTTP/1.1 200 OK\r\n\r\n", b"[200]", 1),
        (b"GET", b"HTTP/1.1 204 No Content\r\n\r\n", b"[204]", 1),
        (b"GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", b"[304]", 1),
        (b"GET", b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nLink: x\r\n\r\n" + OK, b"[200]ok", 1),
        (b"GET", CHUNKED + b"2 \r\nok\r\n0\r\nTrailer: 1\r\n\r\n", b"[200]2\r\nok\r\n0\r\n\r\n", 1),
        (b"GET", OK.replace(b"\r\n", b"\n"), b"[200]ok", 1),
        (b"GET", CHUNKED_TWICE + b"2\r\nok\r\n0\r\n\r\n", b"[200]2\r\nok\r\n0\r\n\r\n", 1),
        (b"HEAD", OK, b"[200]", 2),
        (b"GET", OK + SURPLUS, b"[200]ok", 2),
        (b"GET", CHUNKED + b"0\r\n\r\n" + SURPLUS, b"[200]0\r\n\r\n", 2),
        (b"GET", b"HTTP/1.1 204 No Content\r\nContent-Length: 9\r\n\r\n", b"[204]", 2),
        (b"GET", OK.replace(b"1.1", b"1.0"), b"[200]ok", 2),
        (b"GET", OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"), b"[200]ok", 2),
    ],
)
async def test_end_of_a_response_and_reuse_of_its_connection(method, response, expected, connection_count):
    serve, writers = scripted_handler(response, OK)
    async with local_proxy(serve) as local:
        received = without_heads(await local.exchange(GET.replace(b"GET", method) + CLOSING_GET))
    assert (received, len(writers)) == (expected + b"[200]ok", connection_count)


async def test_data_on_an_idle_connection_closes_it():
    serve, writers = scripted_handler(OK, OK)
    async with local_proxy(serve) as local:
        await local.exchange(CLOSING_GET)
        writers[0].write(SURPLUS)
        await until(writers[0].is_closing, "the proxy closes the connection", 2)
        assert without_heads(await local.exchange(CLOSING_GET)) == b"[200]ok"


@pytest.mark.parametrize(("method", "expected"), [(b"GET", b"[200]ok[200]ok"), (b"POST", b"[200]ok[502]")])
async def test_only_idempotent_requests_are_repeated_when_a_reused_connection_closes(method, expected):
    async with local_proxy(scripted_handler(OK, None, OK)[0]) as local:
        assert without_heads(await local.exchange(GET + CLOSING_GET.replace(b"GET", method))).startswith(
            expected
        )


@pytest.mark.parametrize(
    "response",
    [OK[:-1], b"nonsense\r\n\r\n", OK.replace(b"OK\r\n", b"OK\r\nTransfer-Encoding: chunked\r\n")],
)
async def test_invalid_response_is_retried_at_another_instance(response):
    async with local_proxy(raw_responder(response), name_responder("b")) as local:
        assert without_heads(await local.exchange(GET + CLOSING_GET)) == b"[200]b[200]b"
        assert any(local.proxy.upstreams[0].faults.values())


async def test_response_that_ends_with_its_connection_is_chunked():
    async with local_proxy(raw_responder(b"HTTP/1.0 200 OK\r\n\r\nok")) as local:
        assert without_heads(await local.exchange(GET + CLOSING_GET)) == b"[200]2\r\nok\r\n0\r\n\r\n" * 2


@pytest.mark.parametrize("response", [b"HTTP/1.1 200 OK\r\n\r\nok", CHUNKED + b"2\r\nok\r\n"])
async def test_interrupted_response_gets_no_last_chunk(response):
    serve, writers = scripted_handler(response)
    async with local_proxy(serve) as local:
        reader, writer = await local.connect()
        writer.write(GET + GET)
        await asyncio.wait_for(reader.readuntil(b"ok\r\n"), 10)
        reset = struct.pack("ii", 1, 0)
        writers[0].get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset)
        writers[0].transport.abort()
        assert await asyncio.wait_for(reader.read(), 10) == b""
        writer.close()


async def test_http_1_0_client():
    keep_alive = b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
    async with local_proxy(scripted_handler(OK, OK, CHUNKED + b"2\r\nhi\r\n0\r\n\r\n")[0]) as local:
        assert without_heads(await local.exchange(b"GET / HTTP/1.0\r\n\r\n" * 2)) == b"[200]ok"
        received = await local.exchange(keep_alive * 3)
    assert without_heads(received) == b"[200]ok[200]hi"
    assert re.findall(rb"(?:Connection|Transfer-Encoding): (\S+)", received) == [b"keep-alive", b"close"]


@pytest.mark.parametrize("framing", [b"Content-Length: 100000", b"Transfer-Encoding: chunked"])
async def test_early_response_closes_both_connections(framing):
    serve, writers = scripted_handler(OK.replace(b"200", b"413"), OK)
    async with local_proxy(serve) as local:
        reader, writer = await local.connect()
        writer.write(POST + framing + b"\r\n\r\n")
        assert b"Connection: close" in await read_head(reader)
        writer.write(GET)  # a part of the body, not a request
        assert await asyncio.wait_for(reader.read(), 10) == b"ok"
        writer.close()
        assert without_heads(await local.exchange(CLOSING_GET)) == b"[200]ok"
        assert len(writers) == 2


async def test_error_response_to_head_has_no_body_and_an_unread_body_is_not_parsed_as_a_request():
    async with local_proxy() as local:
        unread = POST + b"Content-Length: %d\r\n\r\n%b" % (len(GET), GET)
        received = without_heads(await local.exchange(GET.replace(b"GET", b"HEAD") + unread))
    assert received == b"[503][503]kvstore: no instance of web is ready\n"


async def test_websocket_frames_that_arrive_with_the_handshake_are_forwarded():
    upgrade = b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"

    async def serve(reader, writer):
        await read_head(reader)
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\n" + upgrade + b"\x81\x01a")
        writer.write(await reader.readexactly(3))

    async with local_proxy(serve) as local:
        received = await local.exchange(GET[:-2] + upgrade + b"\x81\x01b")
    assert without_heads(received) == b"[101]\x81\x01a\x81\x01b"
