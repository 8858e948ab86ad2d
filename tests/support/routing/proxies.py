"""Each proxy with its `kvctl route`, configured as its page under docs/ says, but on free ports. A new kind of proxy
needs a class here, in PROXIES: test_proxies.py tests what all have in common."""

import json
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import aiohttp

from kvstore.client import Client
from kvstore.services.readiness.traefik_schema import Route, server_keys, shared_keys
from kvstore.services.routing.haproxy.plan import PLACEHOLDER
from kvstore.services.routing.haproxy.runtime_api import ask
from kvstore.services.routing.proxy_updater import ProxyError
from tests.support.pages import ROOT, blocks
from tests.support.programs import free_ports, need
from tests.support.waiting import until

BIN = Path(sys.executable).parent


def caddyfile_template():
    """Returns deploy/https/Caddyfile.j2, adapted as the tutorial says if the installed Caddy is Debian 12's."""
    text = (ROOT / "deploy/https/Caddyfile.j2").read_text()
    is_old = subprocess.check_output([need("caddy"), "version"], text=True).startswith("2.6.2")
    return text.replace("request_buffers 64KiB", "buffer_requests") if is_old else text


class Proxy:
    """start() starts the proxy, and route() its router. env: the service that it is for, and programs."""

    name = ""
    reload_ends_websockets = False
    buffers_uploads = False  # the proxy chooses an instance only when it has the whole request body
    retries = True  # at another instance, when one has died
    announcing = ()  # further options of `kvctl announce`

    def __init__(self, env, folder):
        self.env, self.folder = env, folder
        (self.port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}/"
        self.router = None
        self._options = ()  # of the router

    async def start(self):
        """Returns the program."""

    def words(self):
        """The words after `kvctl route`."""
        raise NotImplementedError

    async def route(self, *options):
        """Returns the router, which goes on beside one that was started before."""
        self._options = options
        service = [] if any("--service" in each for each in options) else [f"--service={self.env.service}"]
        words = [*self.words(), *service, *options]
        self.router = await self.env.kvctl(f"route {self.name}", "route", *words)
        return self.router

    async def restart_router(self):
        await self.router.kill()
        await self.route(*self._options)

    async def reload(self):
        """Has the proxy read its own configuration again."""

    def has_settled(self):
        """Whether all of it has the configuration that answers show."""
        return True

    def keys(self, instance):
        """Additional keys that announce an instance."""
        return {}


class Builtin(Proxy):
    """It has no configuration: a reload replaces it."""

    name = "builtin"

    def words(self):
        return ["builtin", f"--listen=127.0.0.1:{self.port}", "--stop-timeout=60s"]

    async def route(self, *options):
        router = await super().route(*options)
        await router.wait_line("listening on")
        return router

    async def reload(self):
        before = self.router
        await self.route("--take-over")
        before.signal(signal.SIGTERM)

    async def restart_router(self):
        """It is the proxy."""


class Haproxy(Proxy):
    """With deploy/haproxy.cfg."""

    name = "haproxy"

    def __init__(self, env, folder, *, servers="", minute="60s", mode="-db"):
        """servers: an additional line for its backend. minute: replaces the timeouts of 60 s. mode: -W for a master
        that can be reloaded."""
        super().__init__(env, folder)
        self.socket = str(folder / f"h{self.port}.sock")
        self.mode = mode
        text = (ROOT / "deploy" / "haproxy.cfg").read_text().replace("/run/haproxy/admin.sock", self.socket)
        example_servers = "# server-template kv 1-20 0.0.0.0:0 check inter 1s disabled"
        assert example_servers in text
        text = text.replace(example_servers, servers).replace(" 60s", f" {minute}")
        self.config = folder / f"haproxy-{self.port}.cfg"
        self.config.write_text(text.replace("127.0.0.1:8080", f"127.0.0.1:{self.port}"))
        self._program = need("haproxy")

    async def start(self):
        command = [self._program, self.mode, "-f", str(self.config)]
        self.running = await self.env.programs.start("haproxy", command)
        await until(self._answers, "HAProxy's socket answers")
        return self.running

    async def _answers(self):
        try:
            await ask(self.socket, ["show info"])
        except ProxyError:
            return False
        return True

    def words(self):
        return ["haproxy", f"--socket={self.socket}", "--backend=web", "--server-options=check inter 1s"]

    async def reload(self):
        seen = len(self.running.lines)
        self.running.signal(signal.SIGUSR2)
        await self.running.wait_line("Loading success", start=seen)

    async def servers(self):
        """The names of all but `kv:none`."""
        (text,) = await ask(self.socket, ["show servers state web"])
        return sorted({line.split()[3] for line in text.splitlines()[2:]} - {PLACEHOLDER})


class ControlPlane(Proxy):
    """`kvctl route xds`, for clients that have no proxy."""

    name = "xds"

    def __init__(self, env, folder):
        super().__init__(env, folder)
        self.server = f"127.0.0.1:{self.port}"

    def words(self):
        return ["xds", f"--listen={self.server}"]

    async def route(self, *options):
        router = await super().route(*options)
        await router.wait_line("listening on")
        return router

    async def bootstrap(self, client, *flags):
        """Returns the path of a new bootstrap file."""
        path = self.folder / f"{client}-{self.port}.json"
        servers = [] if any("--server" in each for each in flags) else [f"--server={self.server}"]
        printing = await self.env.kvctl("bootstrap", "route", "xds-bootstrap", client, *servers, *flags)
        assert await printing.ended() == 0, printing.tail()
        path.write_text("\n".join(printing.lines))
        return path


class Envoy(ControlPlane):
    """With the bootstrap file that kvctl prints."""

    name = "envoy"

    def __init__(self, env, folder):
        super().__init__(env, folder)
        self._program = need(str(BIN / "envoy"))
        door, admin, self._base_id = free_ports(3)
        self.address, self._admin = f"127.0.0.1:{door}", f"127.0.0.1:{admin}"
        self.url = f"http://{self.address}/"
        self._starts = 0

    async def route(self, *options):
        if not any("--envoy-listener" in each for each in options):
            options = (f"--envoy-listener={self.env.service}={self.address}", *options)
        return await super().route(*options)

    async def start(self, *flags, listener=None):
        """Each further start replaces the one before, which finishes its requests. listener: an additional static
        listener."""
        path = await self.bootstrap("envoy", f"--admin={self._admin}", *flags)
        if listener is not None:
            content = json.loads(path.read_text())
            content["static_resources"]["listeners"] = [listener]
            path.write_text(json.dumps(content))
        words = ["--concurrency", "1", "-l", "warning", "-c", str(path), "--drain-time-s", "1"]
        words += ["--base-id", str(self._base_id), "--restart-epoch", str(self._starts)]
        self._starts += 1
        return await self.env.programs.start("envoy", [self._program, *words])

    async def reload(self):
        await self.start()

        async def has_begun():
            return f'"restart_epoch": {self._starts - 1}' in await self.admin_page("/server_info")

        await until(has_begun, "the next Envoy has taken over")

    async def admin_page(self, path):
        try:
            async with (
                aiohttp.ClientSession() as session,
                session.get(f"http://{self._admin}{path}") as answer,
            ):
                return await answer.text()
        except (aiohttp.ClientError, OSError):
            return ""


class Caddy(Proxy):
    """With deploy/caddy.json: it asks for its upstreams by DNS."""

    name = "caddy"
    reload_ends_websockets = True  # only from 2.7 on Caddy can wait

    def __init__(self, env, folder):
        super().__init__(env, folder)
        self._program = need("caddy")
        admin, dns = free_ports(2)
        self.admin = f"http://127.0.0.1:{admin}"
        text = (ROOT / "deploy" / "caddy.json").read_text()
        self.config = json.loads(text.replace(":8080", f":{self.port}").replace(":8053", f":{dns}"))
        self.config["admin"] = {"listen": f"127.0.0.1:{admin}", "config": {"persist": False}}
        self.handler["dynamic_upstreams"]["name"] = f"_{env.service}._tcp.kv.internal"

    @property
    def handler(self):
        return self.config["apps"]["http"]["servers"]["web"]["routes"][0]["handle"][0]

    def use_a_list(self):
        """Replaces the DNS lookups by a list of upstreams, which kvctl updates."""
        del self.handler["dynamic_upstreams"], self.handler["transport"]
        self.handler["load_balancing"] = {"selection_policy": {"policy": "round_robin"}, "retries": 2}

    async def start(self):
        file = self.folder / "caddy.json"
        file.write_text(json.dumps(self.config))
        environment = {"HOME": str(self.folder), "XDG_DATA_HOME": str(self.folder)}
        command = [self._program, "run", "--config", str(file)]
        running = await self.env.programs.start("caddy", command, environment)
        await running.wait_line("serving initial configuration")
        return running

    def words(self):
        return ["caddy", f"--admin={self.admin}", "--id=web-upstreams"]

    async def restart_router(self):
        """Starts the second kvctl first, because Caddy waits only 5 s for a DNS answer."""
        before = self.router
        second = await self.route()
        await second.wait_line("lookups cannot be answered")
        await before.kill()

    async def reload(self):
        """Caddy keeps a configuration that has not changed."""
        self.config["admin"]["config"] = {"persist": False, "load_delay": "1ns"}
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{self.admin}/load", json=self.config) as answer,
        ):
            assert answer.status == 200, await answer.text()


class Nginx(Proxy):
    """With the configuration of docs/how-to/route-nginx.md."""

    name = "nginx"
    buffers_uploads = True

    def __init__(self, env, folder):
        super().__init__(env, folder)
        self.output, self.template = folder / "web.conf", folder / "web.conf.j2"
        page = {
            block.label: block.text for block in blocks((ROOT / "docs/how-to/route-nginx.md").read_text())
        }
        self.template.write_text(page["web.conf.j2"])
        text = page["nginx.conf"].replace("/etc/nginx/kvstore", str(folder)).replace(":8080", f":{self.port}")
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        places = " ".join(f"{kind}_temp_path {folder};" for kind in kinds)
        text = text.replace("http {", f"http {{ access_log off; {places}")
        (folder / "nginx.conf").write_text(
            f"daemon off; pid {folder}/nginx.pid; error_log {folder}/error.log;\n{text}"
        )
        self.command = f"{need('nginx')} -c {folder}/nginx.conf -e {folder}/error.log"

    async def start(self):
        """Not before the router has written the file."""
        await until(self.output.exists, "kvctl has written the file")
        self.running = await self.env.programs.start("nginx", self.command.split())
        return self.running

    def words(self):
        words = ["template", str(self.template), f"--output={self.output}", f"--check={self.command} -t"]
        return [*words, f"--reload={self.command} -s reload"]

    async def reload(self):
        self.running.signal(signal.SIGHUP)

    def has_settled(self):
        """Workers of earlier configurations take requests until they notice that they are to end."""
        pid = self.running.pid
        workers = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return len(workers) == 1


class Traefik(Proxy):
    """With an entry point `web` and the etcd provider, as in docs/how-to/route-traefik.md. It reads the store
    itself."""

    name = "traefik"
    retries = False
    announcing = ("--traefik=PathPrefix(`/`)",)

    def __init__(self, env, folder):
        super().__init__(env, folder)
        self._program = need(str(BIN / "traefik") if (BIN / "traefik").exists() else "traefik")
        (self._other_port,) = free_ports(1)
        self.other_url = f"http://127.0.0.1:{self._other_port}/"

    async def start(self):
        """Removes what other tests have announced."""
        async with Client(self.env.endpoint) as client:
            await client.delete("traefik", prefix=True)
            for key, value in {
                "traefik": "",
                **shared_keys(self.env.service, Route("PathPrefix(`/`)")),
            }.items():
                await client.put(key, value)
        words = [
            f"--entrypoints.web.address=127.0.0.1:{self.port}",
            f"--entrypoints.other.address=127.0.0.1:{self._other_port}",
            "--providers.etcd=true",
            f"--providers.etcd.endpoints={self.env.endpoint}",
            "--providers.providersthrottleduration=0s",
            "--global.checknewversion=false",
            "--global.sendanonymoususage=false",
        ]
        return await self.env.programs.start("traefik", [self._program, *words])

    async def route(self, *options):
        """There is no router."""

    async def restart_router(self):
        """There is none."""

    def keys(self, instance):
        return server_keys(instance)


PROXIES = {
    "builtin": Builtin,
    # Fewer prepared servers than there are instances, so kvctl must add some.
    "haproxy": partial(
        Haproxy, servers="server-template kv 1-2 0.0.0.0:0 check inter 1s disabled", mode="-W"
    ),
    "envoy": Envoy,
    "caddy": Caddy,
    "nginx": Nginx,
    "traefik": Traefik,
}


async def running(kind, env, folder):
    """kind: a key of PROXIES. Returns the proxy with its router."""
    proxy = PROXIES[kind](env, folder)
    await proxy.route()
    await proxy.start()
    return proxy
