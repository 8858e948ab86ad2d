"""The proxy forwards unusual messages whose meaning is clear, and rejects the others."""

import pytest

from tests.support.routing.instances import local_proxy, raw_responder, read_head

GET = b"GET %b HTTP/1.1\r\nHost: x\r\nConnection: close\r\n%b\r\n"
OFFER = (
    b"POST / HTTP/1.1\r\nHost: x\r\nConnection: upgrade, close\r\nUpgrade: %b\r\nContent-Length: 2\r\n\r\n{}"
)
SWITCHED = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: %b\r\n\r\n"


async def mirror(reader, writer):
    head = await read_head(reader)
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(head), head))


async def test_upgrade_with_a_body_becomes_a_tunnel():
    async def serve(reader, writer):
        assert b"Upgrade: SPDY/3.1, tcp\r\n" in await read_head(reader)
        writer.write(SWITCHED % b"tcp" + await reader.readexactly(2))
        writer.write(await reader.readexactly(3))

    async with local_proxy(serve) as local:
        response = await local.exchange(OFFER % b"SPDY/3.1, tcp" + b"raw")
    assert response.startswith(b"HTTP/1.1 101 ") and response.endswith(b"Upgrade: tcp\r\n\r\n{}raw")


@pytest.mark.parametrize(
    "offer", [b"H2C", b"h2c-14", b"tcp, h2c", b"tcp h2c", b"tcp\r\nUpgrade: h2", b"TLS/1.2", b"HTTP/2.0"]
)
async def test_upgrade_that_would_bypass_the_routes_is_not_offered(offer):
    async with local_proxy(mirror) as local:
        response = await local.exchange(OFFER % offer)
    assert b"POST / " in response and b"upgrade" not in response.lower()


async def test_switch_to_a_protocol_that_was_not_offered_is_rejected():
    async with local_proxy(raw_responder(SWITCHED % b"h2c")) as local:
        assert (await local.exchange(OFFER % b"tcp")).startswith(b"HTTP/1.1 502 ")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (b"Content-Length: 2\r\ncontent-length: 2", b"200"),
        (b"Content-Length: 2, 2", b"200"),
        (b"Content-Length \t: 2", b"200"),
        pytest.param(b"A: b\r\n" * 1023 + b"Content-Length: 2", b"200", id="1024 headers"),
        pytest.param(b"A: b\r\n" * 1024 + b"Content-Length: 2", b"502", id="1025 headers"),
        (b"Content-Length: 2\r\nContent-Length : 1", b"502"),
        (b"Content-Length: 2\r\nTransfer-Encoding : chunked", b"502"),
    ],
)
async def test_response_is_normalized_only_if_it_is_unambiguous(headers, status):
    async with local_proxy(raw_responder(b"HTTP/1.1 200 OK\r\n%b\r\n\r\nok" % headers)) as local:
        response = await local.exchange(GET % (b"/", b""))
    assert response.split()[1] == status and response.lower().count(b"content-length: ") == 1
    assert response.endswith(b"\r\nok") == (status == b"200")


async def test_raw_utf_8_in_a_query_is_percent_encoded():
    async with local_proxy(mirror) as local:
        response = await local.exchange(GET % ("/?q=à%20b".encode(), "A: ?à\r\n".encode()))
    assert b"GET /?q=%C3%A0%20b HTTP" in response and "A: ?à\r\n".encode() in response


@pytest.mark.parametrize(
    ("target", "accept", "expected"),
    [
        (b"/a/docs?b=c", b"text/html,*/*", b"Location: ./docs/?b=c\r\n"),
        (b"/a/docs/", b"text/html", b"GET / "),
        (b"/a/docs", b"*/*", b"GET / "),
    ],
)
async def test_only_a_browser_is_redirected_to_the_slash_after_a_stripped_prefix(target, accept, expected):
    async with local_proxy(mirror) as local:
        local.announce("a", local.instances["a"].address, routes=("x/a/docs",), strip_prefix=True)
        assert expected in await local.exchange(GET % (target, b"Accept: %b\r\n" % accept))
