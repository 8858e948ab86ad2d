"""The HTTP server of a member, without the member."""

import asyncio
import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

from kvstore.member.http.server import HttpServer
from kvstore.shared.meters import HealthMeter, Usages
from kvstore.shared.scheduler import Scheduler
from kvstore.transport.wire.client_memory import ClientMemory
from kvstore.transport.wire.server import serve

CONFIG = {
    "max_request_bytes": 3 << 19,
    "enable_grpc_gateway": True,
    "cors": ("*",),
    "host_whitelist": ("*",),
    "reported_etcd_version": "3.6.1",
}


@asynccontextmanager
async def http_server(methods, *routes, memory=None, **settings):
    """Serves the RPC `methods` and the HTTP `routes` on a free port. Yields the server, with the port in its attribute
    `port`.
    """
    machine = SimpleNamespace(
        alarms=[],
        applied_index=5,
        memory_bytes=128 << 20,
        reads=SimpleNamespace(range=lambda request: (1, b"")),
        cluster=SimpleNamespace(members={}),
        scheduler=Scheduler(lambda callback: asyncio.get_running_loop().call_soon(callback)),
    )
    driver = SimpleNamespace(node=SimpleNamespace(term=2, commit=6, leader_id=9), leader_id=9)
    context = SimpleNamespace(config=SimpleNamespace(**CONFIG | settings), driver=driver, machine=machine)
    context.member_id, context.certificates = 9, False
    context.health, context.usages = HealthMeter(), Usages()
    context.client_memory = memory or ClientMemory()
    server = HttpServer(context, methods)
    server.routes += routes
    sock = socket.create_server(("127.0.0.1", 0))
    sock.setblocking(False)
    listener = await serve(sock, {}, http1_factory=server.protocol)
    server.port = sock.getsockname()[1]
    try:
        yield server
    finally:
        await server.close()
        await listener.close(0.1)
