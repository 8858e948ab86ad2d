"""Instances and a builtin proxy in the test's own event loop: for what HTTP does, where no store is needed."""

import asyncio
import contextlib
from dataclasses import dataclass, field, replace
from inspect import signature

import aiohttp
from aiohttp import web

from kvstore.services.routing.builtin.listener import Listener
from kvstore.services.routing.builtin.proxy import BuiltinProxy
from kvstore.services.routing.builtin.service import Options
from kvstore.shared.instance import Instance, State
from tests.support.tcp_server import tcp_server


@contextlib.asynccontextmanager
async def serving(handler):
    """An HTTP server; its address. What a client leaves is cancelled there."""
    server = web.Server(handler, handler_cancellation=True, access_log=None, auto_decompress=False)
    runner = web.ServerRunner(server, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield "{}:{}".format(*runner.addresses[0])
    finally:
        await runner.cleanup()


async def accepts_and_closes(_, __):
    pass


def saying(answer):
    """Answers a request with these bytes, and closes."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)

    return serve


def named(name, count=None):
    """Answers its name, and notes it."""

    async def answer(request):
        await request.read()
        if count is not None:
            count.append(name)
        return web.Response(text=name)

    return answer


async def echo(request):
    """Sends the messages of a websocket back."""
    websocket = web.WebSocketResponse()
    await websocket.prepare(request)
    async for message in websocket:
        await websocket.send_str(message.data)
    return websocket


def instance(name, address, **fields):
    return replace(Instance(service="web", id=name, address=address), **fields)


@dataclass(slots=True)
class Local:
    """A proxy that listens, and is told its instances here. client: takes paths."""

    proxy: BuiltinProxy
    listener: Listener
    client: aiohttp.ClientSession
    instances: dict[str, Instance] = field(default_factory=dict)

    @property
    def url(self):
        return f"http://{self.listener.address}/"

    def announce(self, name, address, **fields):
        self.instances[name] = instance(name, address, **fields)
        self._tell()

    def drain(self, name):
        self.instances[name] = replace(self.instances[name], state=State.DRAINING)
        self._tell()

    def withdraw(self, name):
        del self.instances[name]
        self._tell()

    def _tell(self):
        self.proxy.update([self.instances[name] for name in sorted(self.instances)])

    async def connect(self):
        host, _, port = self.listener.address.rpartition(":")
        return await asyncio.open_connection(host, int(port))

    async def exchange(self, data):
        """Sends it, and reads until the proxy closes."""
        reader, writer = await self.connect()
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.read(), 10)
        finally:
            writer.close()


@contextlib.asynccontextmanager
async def proxying(*instances, **options):
    """A proxy with the instances a, b, c…. Each is an address, or a function that gets requests, or connections if it
    has two parameters. options: of Options and of Listener."""
    listening = {name: options.pop(name) for name in signature(Listener).parameters if name in options}
    proxy = BuiltinProxy("web", Options(**options))
    listener = Listener(proxy, "127.0.0.1", 0, **{"stop_timeout_s": 0.0, **listening})
    async with contextlib.AsyncExitStack() as stack:
        await listener.start()
        stack.push_async_callback(listener.stop)
        client = await stack.enter_async_context(aiohttp.ClientSession(f"http://{listener.address}"))
        local = Local(proxy, listener, client)
        for name, each in zip("abcd", instances, strict=False):
            if callable(each):
                server = tcp_server(each) if len(signature(each).parameters) == 2 else serving(each)
                local.announce(name, await stack.enter_async_context(server))
            else:
                local.announce(name, each)
        yield local


async def head(reader):
    return await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10)
