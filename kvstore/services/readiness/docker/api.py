"""Sends GET requests to the API of a Docker engine.

aiodocker handles Docker's contexts, TLS and SSH. A Unix socket needs none of those, and is read directly, because
importing aiodocker and aiohttp would add a twelfth to the memory of an idle `kvctl up`.
"""

import asyncio
import contextlib
import json
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

import httptools
lazy import aiodocker
lazy import aiohttp

from kvstore.services.readiness.docker.habits import Habits, read_habits
from kvstore.transport.tls.verification import https_context, with_rules_of_go

UNIX = "unix://"
BROKEN = "the connection broke"

Response = tuple[int, AsyncIterator[bytes]]
"""A status, and the parts of the body."""
Requester = Callable[[str], AbstractAsyncContextManager[Response]]


class EngineError(Exception):
    """The engine has responded with an error."""

    def __init__(self, status: int, body: bytes) -> None:
        message = body.decode(errors="replace")
        with contextlib.suppress(ValueError, LookupError, TypeError):
            message = str(json.loads(body)["message"])
        super().__init__(message.strip() or f"status {status}")
        self.status = status


class Api:
    """The API of one engine. Its methods raise EngineError, OSError, or ValueError if a response is not JSON."""

    def __init__(self, request: Requester) -> None:
        self._request = request
        self._prefix = ""

    async def negotiate(self) -> Habits:
        """Selects the engine's own version of the API for later requests, and returns the engine's habits."""
        version = await self.get("/version")
        self._prefix = f"/v{version['ApiVersion']}"
        return read_habits(version)

    async def get(self, path: str, **query: str) -> Any:
        async with self._open(path, query) as body:
            return json.loads(b"".join([part async for part in body]))

    async def stream(
        self,
        path: str,
        deliver: Callable[[Any], None],
        opened: Callable[[], None] = lambda: None,
        **query: str,
    ) -> None:
        """Calls opened() when the response begins, then delivers each line as a JSON value until the response ends."""
        async with self._open(path, query) as body:
            opened()
            rest = b""
            async for part in body:
                *lines, rest = (rest + part).split(b"\n")
                for line in filter(bytes.strip, lines):
                    deliver(json.loads(line))

    @contextlib.asynccontextmanager
    async def _open(self, path: str, query: dict[str, str]) -> AsyncIterator[AsyncIterator[bytes]]:
        target = quote(self._prefix + path, safe="/:") + (f"?{urlencode(query)}" if query else "")
        async with self._request(target) as (status, body):
            if status >= 300:
                raise EngineError(status, b"".join([part async for part in body]))
            yield body


@contextlib.asynccontextmanager
async def connect(url: str) -> AsyncIterator[Api]:
    """Yields the API at `url`, which has the format of DOCKER_HOST. "" selects the engine that `docker` would use."""
    if url.startswith(UNIX):
        yield Api(partial(_request_by_socket, url.removeprefix(UNIX)))
        return

    try:
        docker = aiodocker.Docker(url or None)
    except AssertionError:  # aiodocker has found no socket
        raise FileNotFoundError("found no Docker socket on this machine; is the engine running?") from None
    except aiodocker.DockerError as error:
        raise ValueError(error.message) from None
    connector = docker.connector
    if isinstance(connector, aiohttp.TCPConnector) and docker.docker_host.startswith("https:"):
        # aiodocker builds the SSL context from Docker's variables and settings, and has no API to change it.
        context = connector._ssl if isinstance(connector._ssl, ssl.SSLContext) else https_context()
        connector._ssl = with_rules_of_go(context)

    @contextlib.asynccontextmanager
    async def request(target: str) -> AsyncIterator[Response]:
        try:
            async with docker.session.get(docker.docker_host.rstrip("/") + target) as response:
                yield response.status, response.content.iter_any()
        except aiohttp.ClientError as error:
            raise ConnectionError(
                BROKEN if isinstance(error, aiohttp.ClientPayloadError) else error
            ) from None

    async with docker:
        yield Api(request)


class _SocketResponse:
    """Reads one response from a connection. The methods named on_* are the callbacks of httptools."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader
        self._parser = httptools.HttpResponseParser(self)
        self._parts: list[bytes] = []
        self._status = 0
        self._is_delimited = self._is_complete = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self._is_delimited |= name.lower() in (b"content-length", b"transfer-encoding")

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()

    def on_body(self, part: bytes) -> None:
        self._parts.append(part)

    def on_message_complete(self) -> None:
        self._is_complete = True

    async def status(self) -> int:
        while not self._status:
            await self._read()
        return self._status

    async def body(self) -> AsyncGenerator[bytes]:
        while self._parts or not self._is_complete:
            if not self._parts:
                await self._read()
            parts, self._parts = self._parts, []
            yield b"".join(parts)

    async def _read(self) -> None:
        if data := await self._reader.read(1 << 16):
            try:
                self._parser.feed_data(data)
            except httptools.HttpParserError as error:
                raise ConnectionError(f"the response is not HTTP: {error}") from None
        elif self._status and not self._is_delimited:
            self._is_complete = True  # Such a body ends with the connection.
        else:
            raise ConnectionError(BROKEN)


@contextlib.asynccontextmanager
async def _request_by_socket(path: str, target: str) -> AsyncIterator[Response]:
    try:
        reader, writer = await asyncio.open_unix_connection(path)
    except OSError as error:
        raise ConnectionError(f"Cannot connect to {path}: {error.strerror or error}") from None
    with contextlib.closing(writer):
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
        response = _SocketResponse(reader)
        async with contextlib.aclosing(response.body()) as body:
            yield await response.status(), body
