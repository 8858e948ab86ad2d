"""The application that the behavior table (behavior.py) is run against.

It has its own small HTTP server, because aiohttp's parser rejects unknown methods. Two instances of the service `app`
serve HTTP_HOST, and one instance of the service `rpc` serves GRPC_HOST.
"""

import asyncio
import base64
import contextlib
import hashlib
import json
from functools import partial

import grpc

from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from tests.support.tcp_server import tcp_server

HTTP_SERVICE, HTTP_HOST = "app", "app.example"
GRPC_SERVICE, GRPC_HOST = "rpc", "rpc.example"
INSTANCES = ("a", "b")
GRPC_METHOD = "/test.Echo/Chat"
COOKIES = [f"{name}={'x' * 4000}" for name in "abc"]
"""Three cookies of nearly the largest size that browsers accept."""
_WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455 1.3


class Application:
    """Responds according to the path:

    /crash    closes the connection without a response
    /reject   responds with 413 before it reads the body
    /stream   sends one line, and a second line when `released` is set
    /socket   is a websocket that echoes one short message
    /login    sets COOKIES

    Any other response is a JSON object that describes the request.
    """

    def __init__(self):
        self.released = asyncio.Event()
        self.instances = []  # the instances of HTTP_SERVICE

    async def serve(self, name, reader, writer):
        while await self._respond(name, reader, writer):
            await writer.drain()

    async def _respond(self, name, reader, writer):
        """Handles one request, and returns whether the connection stays open."""
        request_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        method, path, _ = request_line.split()
        headers = {}
        for field, _, value in (line.partition(":") for line in lines):
            headers.setdefault(field.lower(), []).append(value.strip())
        headers = {field: ", ".join(values) for field, values in headers.items()}
        if path == "/crash":
            return False
        if path == "/reject":
            writer.write(b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            # Closing with unread data would reset the connection, and the reset could overtake the response.
            await reader.read()
            return False
        if path == "/socket":
            await _echo_message(headers, reader, writer)
            return False
        size = await _read_body(headers, reader)
        if path == "/stream":
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nTransfer-Encoding: chunked\r\n\r\n")
            writer.write(b"6\r\nfirst\n\r\n")
            await self.released.wait()
            writer.write(b"5\r\nlast\n\r\n0\r\n\r\n")
            return True
        body = json.dumps({"instance": name, "method": method, "headers": headers, "size": size})
        cookies = "".join(f"Set-Cookie: {cookie}\r\n" for cookie in COOKIES if path == "/login")
        writer.write(f"HTTP/1.1 200 OK\r\n{cookies}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        return True


async def _read_body(headers, reader):
    """Reads a request's body, and returns its size."""
    if "transfer-encoding" not in headers:
        return len(await reader.readexactly(int(headers.get("content-length", 0))))
    total = 0
    while size := int(await reader.readline(), 16):
        total += len(await reader.readexactly(size))
        await reader.readline()
    await reader.readline()
    return total


async def _echo_message(headers, reader, writer):
    if headers.get("upgrade", "").lower() != "websocket":
        writer.write(b"HTTP/1.1 426 Upgrade Required\r\nContent-Length: 0\r\n\r\n")
        return
    digest = hashlib.sha1((headers["sec-websocket-key"] + _WEBSOCKET_GUID).encode()).digest()
    writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
    writer.write(b"Sec-WebSocket-Accept: %b\r\n\r\n" % base64.b64encode(digest))
    opcode, length, *mask = await reader.readexactly(6)
    masked_payload = await reader.readexactly(length & 0x7F)
    writer.write(
        bytes([opcode, len(masked_payload), *(byte ^ mask[i % 4] for i, byte in enumerate(masked_payload))])
    )
    await reader.readexactly(2)  # the start of the client's close frame
    writer.write(b"\x88\x00")


async def _chat(requests, context):
    """Echoes each message, and then reports the client's address in a trailer."""
    async for request in requests:
        yield request
    client = dict(context.invocation_metadata()).get("x-forwarded-for", "")
    context.set_trailing_metadata([("client", client)])


@contextlib.asynccontextmanager
async def _grpc_server():
    server = grpc.aio.server()
    service, method = GRPC_METHOD.strip("/").split("/")
    handlers = {method: grpc.stream_stream_rpc_method_handler(_chat)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


@contextlib.asynccontextmanager
async def running_application(client):
    """Starts the instances of both services, stores them and their routes, and yields the Application."""
    application = Application()
    async with contextlib.AsyncExitStack() as stack:
        for name in INSTANCES:
            address = await stack.enter_async_context(tcp_server(partial(application.serve, name)))
            application.instances.append(Instance(HTTP_SERVICE, name, address, routes=(HTTP_HOST,)))
        address = await stack.enter_async_context(_grpc_server())
        rpc = Instance(GRPC_SERVICE, "a", address, protocol="grpc", routes=(GRPC_HOST,))
        for instance in (*application.instances, rpc):
            await client.put(instance.key, encode(instance))
            await client.put(claim_key(instance.service, parse_route(instance.routes[0])), CLAIM_VALUE)
        yield application
