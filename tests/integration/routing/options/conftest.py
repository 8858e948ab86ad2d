"""A proxy with HTTP/1.1 and HTTP/2 in the test's event loop, and an application whose responses a request dictates."""

import asyncio
import random

import pytest
from aiohttp import web

from tests.integration.routing.http2 import conftest as http2
from tests.integration.routing.http2.clients import Httpx
from tools.launcher.routing import http_server

certificate, start = http2.certificate, http2.start
TEXT = " ".join(random.Random(1).choices([f"word{number}" for number in range(500)], k=150_000)).encode()


class Application:
    """Responds to /SIZE with that much of TEXT, and to /chunks with the items of `chunks` until one is None. The query
    has the response's headers and its status. The latest request's headers are in `received`."""

    def __init__(self):
        self.chunks, self.received = asyncio.Queue(), {}

    async def respond(self, request):
        self.received, headers = request.headers, {"Content-Type": "text/html", **request.query}
        status, name = int(headers.pop("status", 200)), request.path.rpartition("/")[2]
        if "ETag" in headers and headers["ETag"] == request.headers.get("If-None-Match"):
            return web.Response(status=304, headers=headers)
        if name != "chunks":
            return web.Response(
                status=status, headers=headers, body=TEXT[: int(name) if name.isdigit() else 0]
            )
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        while (data := await self.chunks.get()) is not None:
            await response.write(data)
        return response


@pytest.fixture
async def site(start):
    """A Site with an `application`. deploy() announces an instance of it with the given fields."""
    application = Application()
    async with http_server(application.respond) as address:
        started = await start(address)
        started.application = application
        started.deploy = lambda name="a", **fields: started.local.announce(name, address, **fields)
        yield started


@pytest.fixture(params=["1.1", "2"])
async def client(site, request):
    """An httpx client of the site, for each version of HTTP."""
    async with Httpx().connect(site, request.param) as connected:
        assert (await connected.get("/0")).http_version == f"HTTP/{request.param}"
        yield connected
