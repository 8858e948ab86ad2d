"""Runs a store, a proxy and five application hosts in network namespaces, around a router that can drop packets.

The router drops packets silently, so a sender gets neither a reset nor an ICMP error.
"""

import asyncio
import contextlib
import ctypes
import json
import socket
import sys
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from kvstore.shared.instance import ROOT
from tests.support.metrics import Scrape
from tests.support.routing.machine import Machine, network
from tools.launcher.cluster import READY_MESSAGE, member_flags
from tools.launcher.process import Programs
from tools.launcher.programs import KVCTL, require_program
from tools.launcher.proxies import Haproxy
from tools.launcher.routing import Environment
from tools.launcher.waiting import TIMEOUT_S, until

APPLICATIONS = ("app1", "app2", "app3", "app4", "app5")
"""The names of the application hosts. Each runs one instance, whose ID and response are the host's name."""
ADDRESSES = {name: f"10.77.{number}.2" for number, name in enumerate(("store", "proxy", *APPLICATIONS))}
MEMBER_PORTS = (2379, 2479, 2579)
ENDPOINTS = [f"{ADDRESSES['store']}:{port}" for port in MEMBER_PORTS]
REQUEST_INTERVAL_S = 0.02
CLONE_NEWNET = 0x40000000
BACKEND = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", -1
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", len(sys.argv[1]))
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())
    def log_message(self, *arguments):
        pass
http.server.ThreadingHTTPServer.request_queue_size = 1024
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""


class Outcome(NamedTuple):
    """The result of one request. If there was no response, `status` is 0 and `text` is the error."""

    status: int
    text: str
    started_at: float
    ended_at: float


class RoutedHosts:
    """The hosts in ADDRESSES and their router. `stack` stops their programs and removes their namespaces."""

    def __init__(self, programs, directory, stack):
        self._programs, self._directory, self._proxy_port = programs, directory, 8080
        paths = {name: stack.enter_context(network()) for name in ("router", *ADDRESSES)}
        self._machines = {
            name: Machine(programs, ["nsenter", f"--net={path}"], ",".join(ENDPOINTS))
            for name, path in paths.items()
        }
        # A socket stays in the namespace of the thread that created it, so the test's event loop can use it.
        self._threads = {
            name: stack.enter_context(ThreadPoolExecutor(1, initializer=_enter, initargs=[paths[name]]))
            for name in ("store", "proxy")
        }
        self._router = self._machines["router"]
        self._router.shell(
            """echo 1 > /proc/sys/net/ipv4/ip_forward
            nft 'add table ip faults; add chain ip faults forward { type filter hook forward priority 0; }'"""
        )
        for name, address in ADDRESSES.items():
            gateway = address.removesuffix("2") + "1"
            self._router.shell(
                f"""ip link add {name} type veth peer name eth0 netns {paths[name]}
                ip addr add {gateway}/24 dev {name}; ip link set {name} up"""
            )
            self._machines[name].shell(
                f"""ip link set lo up; ip addr add {address}/24 dev eth0; ip link set eth0 up
                ip route add default via {gateway}"""
            )

    async def start(self, proxy, member_options):
        """Starts three members, the announcers and a proxy, and waits until every instance has served a request."""
        await self._start_members(member_options)
        for name in APPLICATIONS:
            words = ["announce", "web", f"--id={name}", "--address=:8000"]
            await self._machines[name].run(name, *KVCTL, *words, "--", sys.executable, "-c", BACKEND, name)
        await self._start_proxy(proxy)
        responses = set()

        async def have_all_responded():
            responses.add((await self._visit()).text)
            return responses >= set(APPLICATIONS)

        await until(have_all_responded, lambda: f"a response from every instance; received {responses}")

    async def _start_members(self, options):
        peer_urls = {f"m{port}": f"http://127.0.0.1:{port + 1}" for port in MEMBER_PORTS}
        peers, members = ",".join(map("=".join, peer_urls.items())), []
        for (name, peer_url), endpoint in zip(peer_urls.items(), ENDPOINTS, strict=True):
            flags = member_flags(name, self._directory / name, f"http://{endpoint}", peer_url, peers)
            command = [sys.executable, "-m", "kvstore", *flags, *options]
            members.append(await self._machines["store"].run(name, *command))
        for member in members:
            await member.wait_line(READY_MESSAGE)

    async def _start_proxy(self, proxy):
        machine, arguments = self._machines["proxy"], ["builtin", f"--listen=127.0.0.1:{self._proxy_port}"]
        if proxy == "haproxy":
            haproxy = Haproxy(Environment("web", machine.store, self._programs), self._directory)
            self._proxy_port, arguments = haproxy.port, haproxy.route_arguments()
            await machine.run("haproxy", require_program("haproxy"), "-db", "-f", str(haproxy.config))
        self.route = await machine.run("route", *KVCTL, "route", *arguments, "--service=web")
        """The program `kvctl route`."""

    def cut(self, names, others):
        """Drops all packets between two groups of hosts, in both directions."""
        first, second = (", ".join(ADDRESSES[name] for name in group) for group in (names, others))
        rule = "add rule ip faults forward ip saddr {{ {} }} ip daddr {{ {} }} drop"
        self._router.shell(f"nft '{rule.format(first, second)}; {rule.format(second, first)}'")

    def reconnect(self):
        """Ends every cut."""
        self._router.shell("nft flush chain ip faults forward")

    async def kvctl(self, *words):
        """Runs kvctl on the store's host, and returns its output."""
        program = await self._machines["store"].run("kvctl", *KVCTL, *words)
        await program.wait_exit()
        return "\n".join(program.lines)

    async def create_revisions(self):
        """Returns the create revision of each instance by its ID. Even a brief deletion changes that revision."""
        response = json.loads(await self.kvctl("get", "--prefix", f"{ROOT}web/", "-w", "json"))
        return {
            b64decode(kv["key"]).decode().rpartition("/")[2]: kv["create_revision"]
            for kv in response.get("kvs", ())
        }

    async def held_count(self):
        """Returns the sum of the members' gauges of held instances."""
        await asyncio.sleep(0.2)  # Constant scraping would slow the members down.
        pages = [await self._get("store", (ADDRESSES["store"], port), "/metrics") for port in MEMBER_PORTS]
        return sum(value for _, text in pages for _, value in Scrape(text).samples("kvstore_held_instances"))

    @contextlib.asynccontextmanager
    async def traffic(self):
        """Sends requests to the proxy at a constant rate, however many are pending. Yields the growing list of their
        outcomes, and waits for the pending requests at the end."""
        outcomes, requests = [], []

        async def visit():
            outcomes.append(await self._visit())

        async def send():
            while True:
                requests.append(asyncio.create_task(visit()))
                await asyncio.sleep(REQUEST_INTERVAL_S)

        sender = asyncio.create_task(send())
        try:
            yield outcomes
        finally:
            sender.cancel()
            await asyncio.wait([sender, *requests])

    async def _visit(self):
        started_at = time.monotonic()
        try:
            status, text = await self._get("proxy", ("127.0.0.1", self._proxy_port), "/")
        except OSError as error:
            status, text = 0, repr(error)
        return Outcome(status, text, started_at, time.monotonic())

    async def _get(self, name, address, path):
        """Sends a request from a host, and returns the status and the body. Raises OSError, such as TimeoutError."""
        loop, response = asyncio.get_running_loop(), b""
        with self._threads[name].submit(socket.socket).result() as sock:
            sock.setblocking(False)
            async with asyncio.timeout(TIMEOUT_S):
                await loop.sock_connect(sock, address)
                await loop.sock_sendall(sock, f"GET {path} HTTP/1.0\r\nHost: {address[0]}\r\n\r\n".encode())
                while data := await loop.sock_recv(sock, 65536):
                    response += data
        head, separator, body = response.decode().partition("\r\n\r\n")
        if not separator:
            raise ConnectionError("the connection was closed before the response")
        return int(head.split()[1]), body


def _enter(path):
    with open(path) as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0


@contextlib.asynccontextmanager
async def routed_hosts(directory, proxy, *member_options):
    """Yields RoutedHosts that serve requests through `proxy`, which is "builtin" or "haproxy"."""
    require_program("nft")
    with contextlib.ExitStack() as stack:
        async with Programs() as programs:
            hosts = RoutedHosts(programs, directory, stack)
            try:
                await hosts.start(proxy, member_options)
                yield hosts
            finally:
                hosts.reconnect()  # An announcer that is cut off would wait for its withdrawal.
