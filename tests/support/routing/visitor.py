"""A client of the test application (application.py). Its probe methods each test one behavior of a proxy, and return
what the client observed.
"""

import asyncio
import contextlib
import json
import socket
import ssl

import aiohttp
import grpc
from aiohttp.abc import AbstractResolver

from kvstore.catalog.routes import UNTRUSTED_HEADERS
from tests.support.routing.application import COOKIES, GRPC_HOST, GRPC_METHOD, HTTP_HOST, INSTANCES
from tools.launcher.waiting import TIMEOUT_S, until

CLIENT_IP = "127.0.0.7"
"""The visitor's source address, which differs from the proxy's."""
AUTHORITY = f"{HTTP_HOST}:8443"
FORGED_IP = "203.0.113.9"
UPLOAD_SIZE = 8_000_000
SET_HEADERS = ("X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto")  # every proxy must set these


class _Loopback(AbstractResolver):
    """Resolves every host name to 127.0.0.1."""

    async def resolve(self, host, port=0, family=socket.AF_INET):
        return [
            {"hostname": host, "host": "127.0.0.1", "port": port, "family": family, "proto": 0, "flags": 0}
        ]

    async def close(self):
        pass


class Visitor:
    """Sends requests to a proxy's port, over TLS if `ca_file` is given. Only the gRPC probe reads that file."""

    def __init__(self, application, port, ca_file=None):
        self._application, self._port, self._ca_file = application, port, ca_file
        self._scheme = "https" if ca_file else "http"
        self.url = f"{self._scheme}://{HTTP_HOST}:{port}"
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE
        connector = aiohttp.TCPConnector(
            resolver=_Loopback(),
            ssl=self._tls,
            local_addr=(CLIENT_IP, 0),
            family=socket.AF_INET,
            force_close=True,
        )
        self.session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=TIMEOUT_S),
        )

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.session.close()

    async def request(self, method="GET", path="/", headers=(), **options):
        """Returns the application's description of the request, or {"status": STATUS} if the status is not 200."""
        headers = {"Host": AUTHORITY, **dict(headers)}
        async with self.session.request(
            method, self.url + path, headers=headers, allow_redirects=False, **options
        ) as response:
            return (
                json.loads(await response.read()) if response.status == 200 else {"status": response.status}
            )

    async def _field(self, name, *arguments, **options):
        """Returns one field of the description of a request, or the status if it is not 200."""
        description = await self.request(*arguments, **options)
        return description.get("status") or description[name]

    async def _responders(self):
        # A proxy that chooses at random misses one of two instances with a probability of 2**-29.
        return {await self._field("instance") for _ in range(30)}

    async def until_served(self):
        """Waits until every instance responds, and no request fails."""

        async def is_served():
            with contextlib.suppress(aiohttp.ClientError):
                return await self._responders() == set(INSTANCES)

        await until(is_served, f"all instances to respond at {self.url}")

    async def wrong_forwarding_headers(self, sent=()):
        """Returns the headers that do not describe this client, with the values that the application received."""
        headers = (await self.request(headers=sent))["headers"]
        expected = dict(
            zip(("Host", *SET_HEADERS), (AUTHORITY, CLIENT_IP, AUTHORITY, self._scheme), strict=True)
        )
        received = {name: headers.get(name.lower()) for name in (*expected, *sent)}
        return {
            name: value
            for name, value in received.items()
            if (value != expected[name] if name in expected else sent[name] in (value or ""))
        }

    async def forged_headers(self):
        forged = dict.fromkeys((*SET_HEADERS, *UNTRUSTED_HEADERS), FORGED_IP)
        forged["X-Forwarded-Proto"] = "http" if self._ca_file else "https"
        return await self.wrong_forwarding_headers(forged)

    async def large_uploads(self):
        """Returns the sizes that arrive with Content-Length and with chunked encoding."""

        async def chunks():
            for _ in range(100):
                yield bytes(UPLOAD_SIZE // 100)

        length = {"Content-Length": str(UPLOAD_SIZE)}
        return [await self._field("size", "POST", headers=headers, data=chunks()) for headers in (length, {})]

    async def large_cookies(self):
        """Returns how many of COOKIES reach the client, and how many reach the application."""
        async with self.session.get(f"{self.url}/login") as response:
            received = set(response.headers.getall("Set-Cookie", ()))
        description = await self.request(headers={"Cookie": "; ".join(COOKIES)})
        sent = description.get("headers", {}).get("cookie", "").split("; ")
        return [len(set(COOKIES).intersection(cookies)) for cookies in (received, sent)]

    async def streamed_response(self, meanwhile=None):
        """Returns the lines of a response that ends only after its first line has arrived and `meanwhile` has run."""
        self._application.released.clear()
        async with self.session.get(f"{self.url}/stream", timeout=aiohttp.ClientTimeout(60)) as response:
            first = await asyncio.wait_for(response.content.readline(), TIMEOUT_S)
            if meanwhile is not None:
                await meanwhile()
            self._application.released.set()
            return (first + await response.content.read()).decode().split()

    async def websocket(self):
        async with self.session.ws_connect(
            f"{self.url}/socket", headers={"Connection": "Upgrade"}
        ) as websocket:
            await websocket.send_str("hello")
            return await websocket.receive_str(timeout=TIMEOUT_S)

    async def grpc_stream(self):
        """Returns the replies in a bidirectional stream and its trailer, or "fails"."""
        target = f"127.0.0.1:{self._port}"
        options = [("grpc.default_authority", GRPC_HOST), ("grpc.enable_http_proxy", 0)]
        if self._ca_file:
            credentials = grpc.ssl_channel_credentials(self._ca_file.read_bytes())
            channel = grpc.aio.secure_channel(target, credentials, options)
        else:
            channel = grpc.aio.insecure_channel(target, options)
        async with channel:
            call = channel.stream_stream(GRPC_METHOD)(
                timeout=TIMEOUT_S, metadata=[("x-forwarded-for", FORGED_IP)]
            )
            replies = []
            with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
                for message in (b"one", b"two"):
                    await call.write(message)
                    replies.append(await call.read())
                await call.done_writing()
            if (code := await call.code()) != grpc.StatusCode.OK:
                return code.name if code == grpc.StatusCode.DEADLINE_EXCEEDED else "fails"
            return [*replies, (await call.trailing_metadata()).get("client")]

    async def upgrade_offers(self):
        """Sends the Upgrade headers of Apache HttpClient 5.4 and of `curl --http2`, which the application ignores."""
        offers = [
            {"Connection": "Upgrade", "Upgrade": "TLS/1.2"},
            {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"},
        ]
        return [await self._field("method", headers=offer) for offer in offers]

    async def early_response(self):
        """Sends a slow upload that never completes, and returns the status that arrives meanwhile."""
        tls = {"ssl": self._tls, "server_hostname": HTTP_HOST} if self._ca_file else {}
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, **tls)
        writer.write(
            f"POST /reject HTTP/1.1\r\nHost: {HTTP_HOST}\r\nContent-Length: {10**9}\r\n\r\n".encode()
        )
        status_line = asyncio.create_task(reader.readline())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not status_line.done():
                    writer.write(bytes(16_000))
                    await asyncio.wait([status_line], timeout=0.02)
            return int(status_line.result().split()[1])
        finally:
            writer.transport.abort()

    async def unknown_method(self):
        return await self._field("method", "LIST")

    async def failed_request(self):
        return await self._field("method", path="/crash")

    async def requests_after_a_failure(self):
        """Returns the instances and error statuses of the requests that follow a failed request."""
        await self.request(path="/crash")
        return await self._responders()
