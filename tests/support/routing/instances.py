"""Runs the built-in proxy and its instances in the test's event loop, for HTTP tests that need no store."""

import asyncio
import contextlib
from dataclasses import dataclass, field, replace
from inspect import signature

import aiohttp
from aiohttp import web

from kvstore.catalog.instance import Instance, State
from kvstore.services.proxy.listener import Listener
from kvstore.services.proxy.proxy import BuiltinProxy
from kvstore.services.proxy.service import Options
from kvstore.shared.system.listening import listen
from tests.support.routing.directories import set_instances
from tests.support.tcp_server import tcp_server
from tools.launcher.routing import http_server


async def close_immediately(_, __):
    pass


def raw_responder(response):
    """Returns a connection handler that responds to one request with these bytes and closes the connection."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)

    return serve


def name_responder(name, count=None):
    """Returns a request handler that responds with the name, and appends the name to the list `count`."""

    async def respond(request):
        await request.read()
        if count is not None:
            count.append(name)
        return web.Response(text=name)

    return respond


async def echo(request):
    """Accepts a websocket, and echoes its messages."""
    websocket = web.WebSocketResponse()
    await websocket.prepare(request)
    async for message in websocket:
        await websocket.send_str(message.data)
    return websocket


def instance(name, address, /, **fields):
    return replace(Instance(service="web", id=name, address=address), **fields)


@dataclass(slots=True)
class LocalProxy:
    """A listening proxy whose instances the test sets directly. `client` has the proxy as its base URL."""

    proxy: BuiltinProxy
    listener: Listener
    client: aiohttp.ClientSession
    instances: dict[str, Instance] = field(default_factory=dict)

    @property
    def url(self):
        return f"http://{self.listener.address}/"

    def announce(self, name, address, /, **fields):
        self.instances[name] = instance(name, address, **fields)
        self._update_proxy()

    def drain(self, name):
        self.instances[name] = replace(self.instances[name], state=State.DRAINING)
        self._update_proxy()

    def withdraw(self, name):
        del self.instances[name]
        self._update_proxy()

    def _update_proxy(self):
        set_instances(self.proxy, [self.instances[name] for name in sorted(self.instances)])

    async def connect(self, source="127.0.0.1"):
        host, _, port = self.listener.address.rpartition(":")
        return await asyncio.open_connection(host, int(port), local_addr=(source, 0))

    async def exchange(self, data):
        """Sends the bytes on a new connection, and returns all that the proxy sends until it closes the connection."""
        reader, writer = await self.connect()
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.read(), 10)
        finally:
            writer.close()


@contextlib.asynccontextmanager
async def local_proxy(*instances, only_service="web", **options):
    """Yields a proxy with the instances a, b, c and d. Each argument is an address, a request handler, or a connection
    handler (recognized by its two parameters). `options` are passed to Options or Listener."""
    listener_options = {name: options.pop(name) for name in signature(Listener).parameters if name in options}
    proxy = BuiltinProxy(only_service, Options(**options))
    listener = Listener(proxy, **{"stop_timeout_s": 0.0, **listener_options})
    async with contextlib.AsyncExitStack() as stack:
        await listener.start(listen([("127.0.0.1", 0)]))
        stack.push_async_callback(listener.stop)
        client = await stack.enter_async_context(aiohttp.ClientSession(f"http://{listener.address}"))
        harness = LocalProxy(proxy, listener, client)
        for name, target in zip("abcd", instances, strict=False):
            if callable(target):
                server = tcp_server(target) if len(signature(target).parameters) == 2 else http_server(target)
                harness.announce(name, await stack.enter_async_context(server))
            else:
                harness.announce(name, target)
        yield harness


async def read_head(reader):
    """Reads the start line and the headers of an HTTP message."""
    return await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10)
