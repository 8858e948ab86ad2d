"""Instances inside the test process, which are announced with a put: for tests that would need too many programs."""

import asyncio
import contextlib
import socket
from dataclasses import dataclass, field

import grpc
from aiohttp import web

from kvstore.client import Client
from kvstore.shared.instance import Instance, drain_key, drain_value, encode
from tests.support.programs import free_ports
from tests.support.waiting import until

METHOD = "/test.Echo/Name"
DRAIN_S = 0.05  # kvctl announce's default
PARTS, PART_S = 5, 0.04  # of a long answer


class Backend:
    """Answers with its name, over HTTP/1.1 or gRPC: / at once, /held when `released` is set, /long in PARTS, /upload
    with the size of the request body, and /socket, a websocket, to every message. /health answers with the status
    `health` after health_after_s. While is_holding, all requests are held."""

    def __init__(self, service, name, *, host="127.0.0.1", port=0, **fields):
        """fields: of its Instance."""
        self.port = port or free_ports(1)[0]
        self.instance = Instance(service=service, id=name, address=f"{host}:{self.port}", **fields)
        self._ip = str(socket.getaddrinfo(host, None)[0][4][0])  # the first address that a client would use
        self.released = asyncio.Event()
        self.is_holding = False
        self.in_progress = self.long_in_progress = self.held = self.answered = 0
        self.health, self.health_after_s = 200, 0.0
        self._runner = web.ServerRunner(web.Server(self._answer, access_log=None), shutdown_timeout=0.1)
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
        """Waits until all requests are finished."""
        self.released.set()
        if self._grpc is not None:
            await self._grpc.stop(0)
            return
        await until(lambda: not self.in_progress, f"{self.instance.id} has finished")
        await self._runner.cleanup()

    async def _hold(self):
        self.held += 1
        await self.released.wait()

    async def _call(self, request, context):
        if self.is_holding:
            await self._hold()
        self.answered += 1
        return self.instance.id.encode()

    async def _answer(self, request):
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
                answer = web.StreamResponse()
                await answer.prepare(request)
                for _ in range(PARTS):
                    await answer.write(f"{self.instance.id}\n".encode())
                    await asyncio.sleep(PART_S)
                return answer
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
    """The backends of a service. keys: additional keys that announce an instance."""

    service: str
    client: Client
    keys: object = lambda _: {}
    running: dict[str, Backend] = field(default_factory=dict)

    async def announce(self, name, *, service="", **fields):
        """Starts a backend, and announces it. fields: see Backend."""
        made = self.running[name] = await Backend(service or self.service, name, **fields).start()
        await self.put(made.instance)
        return made

    async def put(self, instance):
        await self.client.put(instance.key, encode(instance))
        for key, value in self.keys(instance).items():
            await self.client.put(key, value)

    async def delete(self, instance):
        for key in (instance.key, *self.keys(instance)):
            await self.client.delete(key)

    async def withdraw(self, name):
        """Returns the backend, which still runs."""
        gone = self.running.pop(name)
        await self.delete(gone.instance)
        return gone

    async def replace(self, old, new):
        """As `kvctl announce` does it: the old one ends after the proxy has had time to notice."""
        await self.announce(new)
        gone = await self.withdraw(old)
        await asyncio.sleep(DRAIN_S)
        await gone.stop()

    async def drain(self, name):
        await self.client.put(drain_key(self.running[name].instance.key), drain_value(0))


@contextlib.asynccontextmanager
async def fleet(env, keys=lambda _: {}):
    async with Client(env.endpoint, wait_for_endpoints=False) as client:
        made = Fleet(env.service, client, keys)
        try:
            yield made
        finally:
            await asyncio.gather(*(one.stop() for one in made.running.values()), return_exceptions=True)
