"""No HTTP/2 request reaches an instance in a form that HTTP/1.1 could read differently."""

import pytest
from ngh2 import ErrorCode

from tests.integration.routing.http2.site import digest
from tools.launcher.waiting import until

SMUGGLED = "GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"
HEADS = {
    "CRLF in a value": {"headers": [("a", "b\r\n\r\n" + SMUGGLED)]},
    "LF in a cookie": {"headers": [("cookie", "a\nb: c")]},
    "NUL in a value": {"headers": [("a", "b\0c")]},
    "colon in a name": {"headers": [("transfer-encoding:chunked", "")]},
    "space in a name": {"headers": [("content-length ", "5")]},
    "empty name": {"headers": [("", "a")]},
    "Transfer-Encoding": {"headers": [("transfer-encoding", "chunked")], "has_body": True},
    "Connection": {"headers": [("connection", "x-forwarded-for")]},
    "Upgrade": {"headers": [("upgrade", "websocket")]},
    "length without a body": {"headers": [("content-length", "5")]},
    "two lengths": {"headers": [("content-length", "0"), ("content-length", "5")], "has_body": True},
    "signed length": {"headers": [("content-length", "+0")]},
    "another host": {"headers": [("host", "blog.example")]},
    "two paths": {"headers": [(":path", "/b")]},
    "space in the path": {"path": "/ HTTP/1.1"},
    "tab in the path": {"path": "/\ta"},
    "CRLF in the path": {"path": "/\r\na:b"},
    "Unicode line break in the path": {"path": "/\x85"},
    "URL as the path": {"path": "http://blog.example/"},
    "URL as the path of another scheme": {"path": "http://blog.example/", "scheme": "x"},
    "space in the method": {"method": "GET /smuggled"},
    "user in the authority": {"host": "blog.example@shop.example"},
    "two hosts in the authority": {"host": "blog.example,shop.example"},
    "extended CONNECT": {"method": "CONNECT", "headers": [(":protocol", "websocket")]},
}


async def recording_site(start):
    received = bytearray()

    async def record(reader, _):
        while data := await reader.read(1 << 20):
            received.extend(data)

    return await start(record), received


@pytest.mark.parametrize("head", HEADS.values(), ids=HEADS)
async def test_an_ambiguous_head_is_rejected(start, head):
    site, received = await recording_site(start)
    client = await site.connect()
    assert (await client.request(**head).closed()).status == 400
    assert not received


@pytest.mark.parametrize(
    ("declared", "sent"), [(0, 0), (100, 100), (100, 10), (70_000, 70_000), (70_000, 10)]
)
async def test_a_body_of_the_wrong_length_never_arrives_completely(start, declared, sent):
    site, received = await recording_site(start)
    client = await site.connect()
    reply = client.request("/wrong", [("content-length", str(declared))], method="POST", has_body=True)
    client.send(reply, bytes(sent))
    await until(lambda: [stream.received_bytes for stream in site.local.proxy.busy_connections] == [sent])
    client.request("/later")
    await until(lambda: b"/later" in received)
    client.send(reply, SMUGGLED.encode(), is_last=True)
    assert (await reply.closed()).error_code == ErrorCode.PROTOCOL_ERROR
    assert b"smuggled" not in received
    assert b"/wrong" not in received or received.count(0) < declared


async def test_a_get_keeps_its_body_and_cookies_and_loses_its_trailers(start):
    client = await (await start()).connect()
    reply = client.request("/", [("cookie", "a=1")] * 200, has_body=True)
    client.send(reply, SMUGGLED.encode())
    client.codec.send_trailers(reply.id, [(b"x-forwarded-for", b"forged")])
    client.flush()
    seen = (await reply.closed()).body.decode()
    assert digest(SMUGGLED.encode()) in seen and "forged" not in seen
    assert f"cookie: {'; '.join(['a=1'] * 200)}\n" in seen
