"""A ProxyServer on a supervisor's sockets keeps serving while it stops, and while it has trouble of its own."""

import asyncio
import contextlib
import os
import resource
import signal
import socket

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.instance import Instance, encode, split_address
from kvstore.catalog.routes import CLAIM_VALUE, ROUTES_ROOT, claim_key, parse_route
from kvstore.client import Client
from kvstore.services.certificates.secret import create_secret, read_secret
from kvstore.services.proxy.access_log import AccessLog
from kvstore.services.proxy.service import Options
from kvstore.services.proxy.startup import health
from kvstore.services.proxy.startup.config import HttpsConfig, Ports, ProxyConfig
from kvstore.services.proxy.startup.server import ProxyServer
from kvstore.services.routing import saved_state
from kvstore.shared.system import sd_notify
from kvstore.shared.system.listening import listen
from tests.support.routing.instances import echo, read_head
from tools.launcher.certificates import Authority, client_context
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

STORES = ("kvstore",)
HOST = "shop.example"


class Site:
    """An application behind a proxy with HTTPS. Every request uses a new connection."""

    def __init__(self, client, folder):
        self.client, self.may_finish = client, asyncio.Event()
        authority = Authority(folder)
        pair, self.trust = authority.issue("shop", hosts=[HOST]), client_context(authority.cert)
        create_secret(secret := str(folder / "secret"))
        ports = Ports(inherited=listen([("127.0.0.1", 0)]))
        https = HttpsConfig(ports, read_secret(secret), [(str(pair.cert), str(pair.key))])
        self.state = folder / "state"
        self.state.mkdir()
        self.log = AccessLog(str(self.state / "log"))
        config = ProxyConfig(
            Ports(), https, options=Options(hold_s=600.0), state_dir=self.state, stop_timeout_s=600.0
        )
        self.server = ProxyServer(config, client, self.log)
        self.session = aiohttp.ClientSession(
            headers={"Host": HOST}, connector=aiohttp.TCPConnector(ssl=self.trust, force_close=True)
        )

    async def respond(self, request):
        if request.path == "/socket":
            return await echo(request)
        if request.path == "/events":
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
            await response.prepare(request)
            await response.write(b"data: tick\n\n")
            await until(lambda: request.transport is None, timeout_s=600)
            return response
        if request.path == "/slow":
            await self.may_finish.wait()
        return web.Response(text="ok")

    async def announce(self, service):
        instance = Instance(service, "a", self.address, routes=(HOST,))
        await self.client.put(claim_key(service, parse_route(HOST)), CLAIM_VALUE)
        await self.client.put(instance.key, encode(instance))

    def open(self, path, method="post"):
        return getattr(self.session, method)(
            f"https://{self.server.https_address}{path}", server_hostname=HOST
        )

    async def post(self, path="/"):
        async with self.open(path) as response:
            return await response.text()


@pytest.fixture
def supervisor(monkeypatch):
    """The socket that receives the proxy's heartbeats."""
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
    ):
        receiver.bind("")
        receiver.setblocking(False)
        monkeypatch.setattr(sd_notify, "_sender", sender)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + receiver.getsockname()[1:].decode())
        monkeypatch.setenv("WATCHDOG_USEC", "100000")
        monkeypatch.setattr(health, "CHECK_S", 0.3)
        monkeypatch.setattr(health, "SHORTAGE_S", 0.5)
        monkeypatch.setattr(saved_state, "RETRY_S", 0.1)
        yield receiver


async def reported(supervisor, status="\nREADY=1"):
    """Waits for a heartbeat whose status starts with the text. By default, that is a healthy one."""
    async with asyncio.timeout(20):
        while f"STATUS={status}".encode() not in await asyncio.get_running_loop().sock_recv(supervisor, 4096):
            pass


@pytest.fixture
async def site(store, supervisor, tmp_path):
    async with Client(store.endpoint) as client:
        await client.delete("/kvstore/", prefix=True)
        site = Site(client, tmp_path)
        async with http_server(site.respond) as site.address, site.session:
            await site.announce("shop")
            await site.server.start()
            yield site
        await site.server.stop()
        site.log.close()


async def test_the_certificate_is_served_while_the_route_has_no_owner(site):
    await site.client.delete("/kvstore/services/", prefix=True)
    await site.client.delete(ROUTES_ROOT, prefix=True)
    await until(lambda: not site.server.proxy.routes.owners)
    request = asyncio.create_task(site.post())
    await until(lambda: site.server.proxy.held.count)
    await site.announce("renamed")
    assert await request == "ok"


async def test_the_proxy_accepts_while_it_drains_and_does_not_wait_for_streams(site):
    async with (
        asyncio.timeout(30),
        site.open("/events") as events,
        site.open("/socket", "ws_connect") as websocket,
    ):
        slow = asyncio.create_task(site.post("/slow"))
        reader, writer = await asyncio.open_connection(*split_address(site.server.https_address))
        await until(lambda: len(site.server.proxy.busy_connections) == 3)
        stop = asyncio.create_task(site.server.stop())
        for _ in ("the slow request", "the connection without a handshake"):
            await asyncio.wait([stop], timeout=0.6)  # longer than the grace for idle connections
            assert await site.post() == "ok"
            site.may_finish.set()
        assert await slow == "ok"
        with contextlib.closing(writer):
            await writer.start_tls(site.trust, server_hostname=HOST)
            writer.write(f"GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
            assert b" 200 " in await read_head(reader)
        assert await events.read() == b"data: tick\n\n"
        assert (await websocket.receive()).data == 1001
        await stop


@pytest.mark.slow
async def test_a_stalled_member_is_reported_and_stops_no_site(site, store, supervisor):
    os.kill(store.pid, signal.SIGSTOP)
    try:
        await reported(supervisor, "cannot reach the store")
        assert await site.post() == "ok"
    finally:
        os.kill(store.pid, signal.SIGCONT)
    await reported(supervisor)


@pytest.mark.slow
async def test_the_proxy_follows_a_restarted_member(site, store, supervisor):
    store.kill()
    await reported(supervisor, "cannot reach the store")
    assert await site.post() == "ok"
    await asyncio.to_thread(store.serve)
    await reported(supervisor)
    await site.announce("other")
    await until(lambda: "other" in site.server.proxy.services)


@pytest.mark.slow
async def test_files_are_written_again_when_the_disk_recovers(site, supervisor, tmp_path):
    site.state.rename(tmp_path / "moved")
    await site.announce("other")
    await reported(supervisor, "cannot save")
    assert await site.post() == "ok"
    site.state.mkdir()
    await reported(supervisor)
    assert await site.post("/later") == "ok"
    assert "/later" in (site.state / "log").read_text()
    await until((site.state / "directory.json").exists)


async def test_a_lack_of_descriptors_is_reported_until_it_ends(site, supervisor):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        await reported(supervisor, "has run out of file descriptors")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    await reported(supervisor)
    assert await site.post() == "ok"


@pytest.mark.slow
async def test_a_lack_of_memory_is_reported_until_it_ends(site, supervisor):
    async with site.open("/events"):
        site.server.proxy.clients.max_memory_bytes = 1
        await reported(supervisor, "has run out of memory")
    site.server.proxy.clients.max_memory_bytes = 1 << 30
    await reported(supervisor)
    assert await site.post() == "ok"
