"""Requests and responses through the built-in proxy: bodies, headers, ambiguous requests, limits and timeouts."""

import asyncio
import hashlib
import json
import re

import aiohttp
import pytest
from aiohttp import web

from kvstore.services.proxy.exchange import BUFFER_BYTES
from kvstore.services.proxy.headers import TrustedProxies
from kvstore.services.proxy.upstreams import Timeouts
from tests.support.routing.instances import local_proxy, name_responder, raw_responder, read_head
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

CHUNK = bytes(range(256)) * 256
LIMIT_BYTES = 24 * 1024 * 1024  # the most that the kernel's and the proxy's buffers may hold together


async def until_stalled(count):
    """Waits until count[0] stops changing, and returns it."""
    last = -1

    async def has_stalled():
        nonlocal last
        before, last = last, count[0]
        await asyncio.sleep(0.2)
        return count[0] > 0 and before == last == count[0]

    await until(has_stalled, "the transfer to stall", 30)
    return last


@pytest.mark.slow
async def test_response_is_streamed_at_the_speed_of_the_client():
    sent_bytes = [0]

    async def download(request):
        response = web.StreamResponse()
        await response.prepare(request)
        for _ in range(1024):
            await response.write(CHUNK)
            sent_bytes[0] += len(CHUNK)
        return response

    async with local_proxy(download) as local:
        async with local.client.get("/") as reply:
            assert await until_stalled(sent_bytes) < LIMIT_BYTES
            received_bytes = 0
            async for chunk in reply.content.iter_any():
                received_bytes += len(chunk)
        assert received_bytes == sent_bytes[0] == 1024 * len(CHUNK)


@pytest.mark.slow
@pytest.mark.parametrize("length", [None, 1024 * len(CHUNK)])
async def test_request_body_is_streamed_at_the_speed_of_the_instance(length):
    sent_bytes, may_read = [0], asyncio.Event()

    async def upload(request):
        await may_read.wait()
        digest = hashlib.sha256()
        async for chunk in request.content.iter_any():
            digest.update(chunk)
        return web.Response(text=f"{digest.hexdigest()} {request.content_length}")

    async def body():
        for _ in range(1024):
            sent_bytes[0] += len(CHUNK)
            yield CHUNK

    async with local_proxy(upload) as local:
        headers = {} if length is None else {"Content-Length": str(length)}
        post_task = asyncio.ensure_future(local.client.post("/", data=body(), headers=headers))
        assert await until_stalled(sent_bytes) < LIMIT_BYTES
        may_read.set()
        async with await post_task as response:
            expected = hashlib.sha256(CHUNK * 1024).hexdigest()
            assert await response.text() == f"{expected} {length}"


async def test_expect_100_continue():
    async with http_server(name_responder("a")) as address, local_proxy() as local:
        request = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n"
        rejection = await local.exchange(request)  # the proxy closes the connection, as a body may follow
        assert rejection.startswith(b"HTTP/1.1 503 ")
        assert b"100 Continue" not in rejection
        local.announce("a", address)
        for length, body in ((b"4", b"body"), (b"100000", b"x" * 100_000)):
            reader, writer = await local.connect()
            writer.write(request.replace(b"4", length, 1))
            assert await read_head(reader) == b"HTTP/1.1 100 Continue\r\n\r\n"
            writer.write(body)
            assert (await read_head(reader)).startswith(b"HTTP/1.1 200 ")
            writer.close()


async def seen_by_instance(request):
    return web.json_response([request.method, request.raw_path, list(request.headers.items())])


async def headers_seen(local, headers):
    async with local.client.get("/", headers=headers) as response:
        return dict((await response.json())[2])


FORWARDED = {"X-Forwarded-For": "1.2.3.4", "X-Forwarded-Proto": "https", "X-Forwarded-Host": "shop.example"}
FORWARDED |= {
    "X-Real-IP": "1.2.3.4",
    "X-Forwarded-Port": "1",
    "X-Forwarded-Prefix": "/a",
    "X-Forwarded-Ssl": "on",
}


async def test_hop_by_hop_headers_are_removed_and_forwarded_headers_added():
    hop_by_hop = {"Connection": "X-Secret, keep-alive", "X-Secret": "1", "TE": "trailers", "Upgrade": "h2c"}
    hop_by_hop |= {"Keep-Alive": "timeout=5", "Proxy-Authorization": "Basic eA=="}
    forged_headers = {
        **FORWARDED,
        "Forwarded": "for=1.2.3.4",
        "X_Forwarded_For": "1.2.3.4",
        "x_real_ip": "1.2.3.4",
    }
    async with local_proxy(seen_by_instance) as local:
        headers = await headers_seen(
            local, {**hop_by_hop, **forged_headers, "X-Kept": "1", "Host": "web.example"}
        )
        for name in ("Accept", "Accept-Encoding", "User-Agent"):
            headers.pop(name)
        assert headers == {
            "Host": "web.example",
            "X-Forwarded-For": "127.0.0.1",
            "X-Forwarded-Proto": "http",
            "CDN-Loop": "kvstore",
            "X-Forwarded-Host": "web.example",
            "X-Kept": "1",
        }


async def test_forwarded_headers_of_a_trusted_proxy_are_kept():
    async with local_proxy(seen_by_instance, trusted=TrustedProxies(["127.0.0.0/8"])) as local:
        headers = await headers_seen(local, FORWARDED)
        assert FORWARDED | {"X-Forwarded-For": "1.2.3.4, 127.0.0.1"} == {
            name: headers[name] for name in FORWARDED
        }


@pytest.mark.parametrize("peer", ["10.1.2.3", "::ffff:10.1.2.3", "fd00::1"])
def test_trusted_networks(peer):
    assert peer in TrustedProxies(["10.0.0.0/8", "fd00::/8"])
    assert peer not in TrustedProxies(["11.0.0.0/8"])
    assert "unknown" not in TrustedProxies(["10.0.0.0/8"])


async def test_hop_by_hop_headers_of_responses_are_removed():
    raw_response = (
        b"HTTP/1.1 200 Fine\r\nConnection: X-Hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=9\r\nX-Kept: 1\r\n"
        b"Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nContent-Type: text/x\r\nDate: now\r\nContent-Length: 2\r\n\r\nhi"
    )
    async with local_proxy(raw_responder(raw_response)) as local, local.client.get("/") as response:
        assert (response.reason, await response.read()) == ("Fine", b"hi")
        assert sorted(f"{name}: {value}" for name, value in response.headers.items()) == [
            "Content-Length: 2",
            "Content-Type: text/x",
            "Date: now",
            "Server: kvstore",
            "Set-Cookie: a=1",
            "Set-Cookie: b=2",
            "X-Kept: 1",
        ]


@pytest.mark.parametrize("size", [5, BUFFER_BYTES + 1])
async def test_no_content_type_is_added(size):
    """Without a Content-Type, the client may detect the type (RFC 9110 8.3)."""
    raw_response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (size, b"x" * size)
    async with local_proxy(raw_responder(raw_response)) as local, local.client.get("/") as response:
        assert "Content-Type" not in response.headers
        assert len(await response.read()) == size


@pytest.mark.parametrize(
    ("request_target", "rewritten_path"),
    [
        ("/a/../b/./c", None),
        ("//double//slash", None),
        ("/a%2Fb%20c%00", None),
        ("/?x=%20+&y=1&y=2", None),
        ("/a;b=c?d=e/f?g", None),
        ("http://other.example/path?q", "/path?q"),
    ],
)
async def test_path_is_not_normalized(request_target, rewritten_path):
    async with local_proxy(seen_by_instance) as local:
        request = f"GET {request_target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode("latin-1")
        response = await local.exchange(request)
        assert response.startswith(b"HTTP/1.1 200 "), response
        method, path, headers = json.loads(response.partition(b"\r\n\r\n")[2])
        assert (method, path) == ("GET", rewritten_path or request_target.encode("latin-1").decode())
        assert dict(headers)["Host"] == ("other.example" if rewritten_path else "x")


async def test_responses_without_a_body():
    async def respond(request):
        if request.method == "HEAD":
            return web.Response(headers={"Content-Length": "1000000"})
        return web.Response(status=int(request.raw_path[1:]))

    async with local_proxy(respond) as local:
        async with local.client.head("/") as response:
            assert response.headers["Content-Length"] == "1000000"
        for status in (204, 304, 205):
            async with local.client.get(f"/{status}") as response:
                assert (response.status, await response.read()) == (status, b"")


@pytest.mark.slow
async def test_disconnected_client_cancels_its_request():
    began, cancelled = asyncio.Event(), asyncio.Event()

    async def wait(_):
        began.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise
        raise AssertionError

    async with local_proxy(wait) as local:
        _, writer = await local.connect()
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.wait_for(began.wait(), 10)
        writer.close()
        await asyncio.wait_for(cancelled.wait(), 10)
        assert not any(local.proxy.upstreams[0].faults.values())


HEAD = b"POST / HTTP/1.1\r\nHost: x\r\n"
SMUGGLED = b"GET /hidden HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.mark.parametrize(
    "request_bytes",
    [
        HEAD + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n" + SMUGGLED,
        HEAD + b"Content-Length: 0\r\nContent-Length: 35\r\n\r\n" + SMUGGLED,
        HEAD + b"Content-Length: 35, 0\r\n\r\n" + SMUGGLED,
        HEAD + b"Transfer-Encoding: xchunked\r\n\r\n" + SMUGGLED,
        HEAD + b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n" + SMUGGLED,
        HEAD + b"Transfer-Encoding: chunked\r\n\r\n0x0\r\n\r\n" + SMUGGLED,
        HEAD + b"X: a\r\n b\x00\r\n\r\n" + SMUGGLED,
        b"GET / HTTP/1.1\nHost: x\nContent-Length: 35\n\n" + SMUGGLED,
        b"GET / HTTP/1.1\r\nHost: x\r\nX: a\rY: b\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01",
    ],
)
async def test_ambiguous_requests_are_refused(request_bytes):
    forwarded_requests = []
    async with local_proxy(name_responder("a", forwarded_requests)) as local:
        response = await local.exchange(request_bytes)
        assert set(re.findall(rb"HTTP/1\.\d (\d+)", response)) == {b"400"}, response
        assert forwarded_requests == []


async def test_malformed_body_is_refused():
    bodies = []

    async def upload(request):
        bodies.append(None)
        bodies[-1] = await request.read()
        return web.Response()

    async with local_proxy(upload) as local:
        reader, writer = await local.connect()
        writer.write(HEAD + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")

        await until(lambda: bool(bodies), "the instance has the request")
        writer.write(b"xyz\r\n" + SMUGGLED)
        response = await asyncio.wait_for(reader.read(), 10)
        writer.close()
        assert re.findall(rb"HTTP/1\.\d (\d+)", response) == [b"400"], response
        assert bodies == [None]


async def test_too_long_header_is_refused():
    async with local_proxy(name_responder("a"), max_header_bytes=4096) as local:
        for size, status in ((3000, b"200"), (5000, b"400")):
            request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX: " + b"x" * size + b"\r\n\r\n"
            assert (await local.exchange(request)).split()[1] == status


@pytest.mark.slow
@pytest.mark.parametrize(("starts_response", "status"), [(False, 504), (True, None)])
async def test_instance_without_a_response_times_out(starts_response, status):
    async def silent(request):
        response = web.StreamResponse()
        if starts_response:
            await response.prepare(request)
            await response.write(b"x")
        await asyncio.Event().wait()
        return response

    async with local_proxy(silent, timeouts=Timeouts(read_s=0.2)) as local, local.client.get("/") as reply:
        if status is not None:
            assert reply.status == status
        else:
            with pytest.raises(aiohttp.ClientError):
                await reply.read()


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 1_000_000])
async def test_client_that_does_not_send_its_body_times_out(size):
    async with local_proxy(name_responder("a"), timeouts=Timeouts(read_s=0.2)) as local:
        response = await local.exchange(HEAD + b"Content-Length: %d\r\n\r\nx" % size)
        assert response.startswith(b"HTTP/1.1 408 ")


@pytest.mark.slow
async def test_instance_that_does_not_read_the_body_times_out():
    async def ignore(request):
        await asyncio.Event().wait()
        raise AssertionError

    async def body():
        while True:
            yield CHUNK

    async with (
        local_proxy(ignore, timeouts=Timeouts(read_s=0.3)) as local,
        local.client.post("/", data=body()) as response,
    ):
        assert response.status == 504


async def test_connect_is_refused():
    async with local_proxy(name_responder("a")) as local:
        response = await local.exchange(b"CONNECT x:443 HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        assert response.startswith(b"HTTP/1.1 501 ")
