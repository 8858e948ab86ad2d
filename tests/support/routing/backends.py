"""Service instances that run in the test process. A put announces them, which is cheaper than a process."""

import asyncio
import contextlib
import socket
from dataclasses import dataclass, field

import grpc
from aiohttp import web

from kvstore.catalog.instance import Instance, drain_key, drain_value, encode
from kvstore.client import Client, ClientError
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until

METHOD = "/test.Echo/Name"
DRAIN_S = 0.05  # kvctl announce's default
CHUNKS, CHUNK_INTERVAL_S = 5, 0.04  # the number of chunks in a long response, and the pause after each chunk


class Backend:
    """A server that responds with its name, over HTTP/1.1 or gRPC.

    /         responds immediately, unless `is_holding` is true
    /held     responds when `released` is set
    /long     streams CHUNKS chunks
    /upload   appends the size of the request body
    /socket   is a websocket that responds to every message
    /health   responds with the status `health` after `health_after_s` seconds
    """

    def __init__(self, service, name, *, host="127.0.0.1", port=0, **fields):
        """`fields` are additional fields of the Instance."""
        self.port = port or free_ports(1)[0]
        self.instance = Instance(service=service, id=name, address=f"{host}:{self.port}", **fields)
        self._ip = str(socket.getaddrinfo(host, None)[0][4][0])  # the first address that a client would use
        self.released = asyncio.Event()
        self.is_holding = False
        # Request counters. `held` counts the requests that have had to wait for `released`.
        self.in_progress = self.long_in_progress = self.held = self.answered = 0
        self.health, self.health_after_s = 200, 0.0
        self._runner = web.ServerRunner(web.Server(self._respond, access_log=None), shutdown_timeout=0.1)
        self._grpc = None

    async def start(self):
        if self.instance.protocol == "grpc":
            self._grpc = grpc.aio.server(options=(("grpc.so_reuseport", 0),))
            handler = grpc.unary_unary_rpc_method_handler(self._call)
            service, method = METHOD.strip("/").split("/")
            self._grpc.add_generic_rpc_handlers(
                (grpc.method_handlers_generic_handler(service, {method: handler}),)
            )
            self._grpc.add_insecure_port(f"{self._ip}:{self.port}")
            await self._grpc.start()
        else:
            await self._runner.setup()
            await web.TCPSite(self._runner, self._ip, self.port, backlog=256).start()
        return self

    async def stop(self):
        """Releases the held requests, waits until all have finished, and stops the server."""
        self.released.set()
        if self._grpc is not None:
            await self._grpc.stop(0)
            return
        await until(lambda: not self.in_progress, f"{self.instance.id} to finish its requests")
        await self._runner.cleanup()

    async def _hold(self):
        self.held += 1
        await self.released.wait()

    async def _call(self, request, context):
        if self.is_holding:
            await self._hold()
        self.answered += 1
        return self.instance.id.encode()

    async def _respond(self, request):
        is_long = request.path in ("/held", "/long", "/upload", "/socket")
        self.in_progress += 1
        self.long_in_progress += is_long
        try:
            if request.path == "/socket":
                websocket = web.WebSocketResponse()
                await websocket.prepare(request)
                async for _ in websocket:
                    await websocket.send_str(self.instance.id)
                return websocket
            if request.path == "/health":
                await asyncio.sleep(self.health_after_s)
                return web.Response(status=self.health)
            if request.path == "/long":
                response = web.StreamResponse()
                await response.prepare(request)
                for _ in range(CHUNKS):
                    await response.write(f"{self.instance.id}\n".encode())
                    await asyncio.sleep(CHUNK_INTERVAL_S)
                return response
            if request.path == "/held" or self.is_holding:
                await self._hold()
            size = len(await request.read())
            self.answered += 1
            return web.Response(text=f"{self.instance.id} {size}" if size else self.instance.id)
        finally:
            self.in_progress -= 1
            self.long_in_progress -= is_long


@dataclass(slots=True)
class Fleet:
    """The backends of a service. `keys` returns the additional keys that announce an instance."""

    service: str
    client: Client
    keys: object = lambda _: {}
    running: dict[str, Backend] = field(default_factory=dict)

    async def announce(self, name, *, service="", **fields):
        """Starts a backend, and announces it. `fields` are passed to Backend."""
        backend = self.running[name] = await Backend(service or self.service, name, **fields).start()
        await self.put(backend.instance)
        return backend

    async def put(self, instance):
        await self.client.put(instance.key, encode(instance))
        for key, value in self.keys(instance).items():
            await self.client.put(key, value)

    async def delete(self, instance):
        for key in (instance.key, *self.keys(instance)):
            await self.client.delete(key)

    async def withdraw(self, name):
        """Deletes an instance's keys, and returns its backend, which keeps running."""
        backend = self.running.pop(name)
        await self.delete(backend.instance)
        return backend

    async def replace(self, old, new):
        """Replaces an instance like `kvctl announce`, which gives the proxy time before it stops the old server."""
        await self.announce(new)
        backend = await self.withdraw(old)
        await asyncio.sleep(DRAIN_S)
        await backend.stop()

    async def drain(self, name):
        await self.client.put(drain_key(self.running[name].instance.key), drain_value(0))


@contextlib.asynccontextmanager
async def fleet(env, keys=lambda _: {}):
    """Yields an empty Fleet, and deregisters and stops its backends afterward. Their keys have no lease, and the cases
    of a parametrized test share a service, so a leftover key would be a dead instance in the next case."""
    async with Client(env.endpoint, wait_for_endpoints=False) as client:
        backends = Fleet(env.service, client, keys)
        try:
            yield backends
        finally:
            with contextlib.suppress(ClientError):  # The test may have stopped the store.
                for backend in backends.running.values():
                    await backends.delete(backend.instance)
            await asyncio.gather(
                *(backend.stop() for backend in backends.running.values()), return_exceptions=True
            )
