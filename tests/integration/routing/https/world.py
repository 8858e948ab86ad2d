"""A store, a CA and several built-in proxies on loopback."""

import asyncio
import contextlib
import random
import ssl
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
from aiohttp import web

from kvstore.client import Client
from kvstore.services.certificates.records import ROOT, Records
from kvstore.services.certificates.schedule import Observation
from kvstore.services.certificates.secret import create_secret
from tools.launcher.certificates import client_context
from tools.launcher.cluster import Cluster, running_cluster
from tools.launcher.pebble import Pebble, running_pebble
from tools.launcher.ports import free_ports
from tools.launcher.process import Program
from tools.launcher.routing import Environment, environment
from tools.launcher.waiting import until


async def unresolved(name, challenge):
    """Replaces the probe of an issuer in the test's process, so that it sends nothing."""
    return Observation()


@dataclass
class Proxy:
    """A built-in proxy that keeps its ports and its state directory across restarts."""

    env: Environment
    state_dir: Path
    flags: list[str]
    trust: ssl.SSLContext
    # The ports for HTTP, HTTPS and the status page, in that order.
    ports: list[int] = field(default_factory=lambda: free_ports(3))
    program: Program | None = None

    @property
    def is_running(self):
        return self.program is not None and self.program.status is None

    async def launch(self, *flags):
        listen = zip(("listen", "listen-https", "status-listen"), self.ports, strict=True)
        addresses = [f"--{name}=127.0.0.1:{port}" for name, port in listen]
        words = ["route", "builtin", *addresses, f"--state-dir={self.state_dir}", *self.flags, *flags]
        return await self.env.kvctl(self.state_dir.name, *words)

    async def start(self):
        program = await self.launch()
        await program.wait_line("listening on")
        self.program = program
        return self

    async def get(self, host, target="/", *, is_plain=False, headers=""):
        """Returns the whole response on a new connection. Raises OSError, also if the certificate is invalid."""
        tls = {} if is_plain else {"ssl": self.trust, "server_hostname": host}
        async with asyncio.timeout(10):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.ports[not is_plain], **tls)
            with contextlib.closing(writer):
                writer.write(
                    f"GET {target} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n".encode()
                )
                return (await reader.read()).decode()

    async def serial(self, host):
        """Returns the serial number of a host's certificate, or None if the handshake fails."""
        try:
            _, writer = await asyncio.open_connection(
                "127.0.0.1", self.ports[1], ssl=self.trust, server_hostname=host
            )
        except OSError:
            return None
        with contextlib.closing(writer):
            return int(writer.get_extra_info("peercert")["serialNumber"], 16)

    async def until_served(self, host, timeout_s=30):
        return await until(lambda: self.serial(host), lambda: f"{host}:\n{self.program.tail()}", timeout_s)

    async def status(self, path="/"):
        async with aiohttp.request("GET", f"http://127.0.0.1:{self.ports[2]}{path}") as response:
            return await (response.json() if path == "/" else response.text())


@dataclass
class World:
    folder: Path
    cluster: Cluster
    client: Client
    env: Environment
    pebble: Pebble
    proxies: list[Proxy] = field(default_factory=list)
    challenged: set[int] = field(default_factory=set)  # the ports that have received a challenge

    @property
    def secret_flag(self):
        create_secret(str(self.folder / "secret"))
        return f"--secret-file={self.folder / 'secret'}"

    def proxy(self, *flags):
        """Returns a proxy that has the common secret, and is not started yet."""
        state_dir = self.folder / f"proxy{len(self.proxies)}"
        self.proxies.append(
            Proxy(self.env, state_dir, [self.secret_flag, *flags], self.pebble.client_context())
        )
        return self.proxies[-1]

    async def records(self):
        records = Records()
        for kv in (await self.client.get(ROOT, prefix=True)).kvs:
            records.put(kv.key, kv.value, kv.mod_revision)
        return records

    async def forward_challenge(self, reader, writer, choice=random.Random(1).choice):  # noqa: B008
        """Forwards the CA's challenge to a random running proxy, as if DNS had one address per running proxy."""
        with (
            contextlib.closing(writer),
            contextlib.suppress(OSError, IndexError, asyncio.IncompleteReadError),
        ):
            request = await reader.readuntil(b"\r\n\r\n")
            port = choice([proxy.ports[0] for proxy in self.proxies if proxy.is_running])
            self.challenged.add(port)
            proxy_reader, proxy_writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(proxy_writer):
                proxy_writer.write(request[:-2] + b"Connection: close\r\n\r\n")
                writer.write(await proxy_reader.read())


@contextlib.asynccontextmanager
async def running_world(folder, size=1, **pebble_options):
    [http_port] = free_ports(1)
    with running_cluster(size=size) as cluster, running_pebble(folder, http_port, **pebble_options) as pebble:
        endpoints = ",".join(cluster.endpoints)
        async with Client(endpoints) as client, environment("", endpoints) as env:
            world = World(folder, cluster, client, env, pebble)
            async with await asyncio.start_server(world.forward_challenge, "127.0.0.1", http_port):
                yield world


class Relay:
    """An HTTPS server in front of Pebble. It adds renewal information, which Pebble lacks, and lets a test interfere.

    `before` and `after` are awaited around each request to Pebble. `before` may return a response instead."""

    def __init__(self, pebble):
        self.pebble = pebble
        self.url = ""
        self.window = None  # the start and end of the suggested renewal window
        self.requests = []  # the path and body of each request
        self.before = self.after = lambda request: asyncio.sleep(0)

    @property
    def flags(self):
        return [*self.pebble.flags, f"--acme-directory={self.url}/dir"]

    async def respond(self, request):
        body = await request.read()
        self.requests.append((request.path, body))
        if (response := await self.before(request)) is not None:
            return response
        if request.path.startswith("/renewal/"):
            return web.json_response(
                {"suggestedWindow": dict(zip(("start", "end"), self.window, strict=True))}
            )
        url = f"https://{self.pebble.process.endpoint}{request.path}"
        async with (
            aiohttp.ClientSession() as session,
            session.request(
                request.method, url, data=body, headers=request.headers, ssl=self._trust
            ) as upstream,
        ):
            if request.path == "/dir" and self.window:
                return web.json_response(await upstream.json() | {"renewalInfo": f"{self.url}/renewal"})
            headers = [header for header in upstream.headers.items() if header[0] != "Transfer-Encoding"]
            response = web.Response(status=upstream.status, body=await upstream.read(), headers=headers)
        await self.after(request)
        return response

    @contextlib.asynccontextmanager
    async def running(self):
        self._trust = client_context(self.pebble.server_ca)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.pebble.server_pair.cert, self.pebble.server_pair.key)
        runner = web.ServerRunner(web.Server(self.respond, access_log=None), shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
            self.url = "https://{}:{}".format(*runner.addresses[0])
            yield self
        finally:
            await runner.cleanup()
