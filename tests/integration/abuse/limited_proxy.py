"""Fixtures that run `kvctl route builtin` with few file descriptors or little memory, in front of three sites."""

import asyncio
import contextlib
import re
import socket
import ssl
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.discovery import announce
from kvstore.shared.open_files import raise_limit
from tests.support.routing.instances import read_head
from tests.support.tcp_server import tcp_server
from tools.launcher.certificates import Authority, client_context
from tools.launcher.cluster import running_cluster
from tools.launcher.process import Program, Programs

GREEDY, OTHER = "127.0.0.2", "127.0.0.3"
SITES = ("a", "b", "c")
UPGRADE = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
FILE_LIMIT = 512
MEMORY_MIB = 64
# Runs kvctl with the limit on open files and the available memory that its first two arguments specify.
SMALL_HOST = """
import resource, runpy, sys
from kvstore.member.settings import memory
files, memory_mib = int(sys.argv.pop(1)), int(sys.argv.pop(1))
memory.available_bytes = lambda: memory_mib << 20
resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
runpy.run_module("kvstore.cli", run_name="__main__")
"""


def get(path="/", headers=b"", site="a"):
    return b"GET %b HTTP/1.1\r\nHost: %b.example\r\n%b\r\n" % (path.encode(), site.encode(), headers)


def post(header):
    return b"POST / HTTP/1.1\r\nHost: a.example\r\n%b\r\n\r\n" % header


async def application(reader, writer):
    while True:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += await reader.readuntil(b"\n")
        if UPGRADE in head:
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\n%b\r\n" % UPGRADE)
            await reader.read()
        elif head.startswith(b"GET /endless"):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            while True:
                writer.write(bytes(65536))
                await writer.drain()
        elif length := re.search(rb"Content-Length: (\d+)", head):
            await reader.readexactly(int(length[1]))
        elif b"chunked" in head:
            await reader.readuntil(b"0\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


@dataclass
class Proxy:
    program: Program
    port: int
    trust: ssl.SSLContext | None
    stack: contextlib.AsyncExitStack

    async def connect(self, source=GREEDY, *, is_raw=False):
        """Opens a connection from the address `source`. `is_raw` omits the TLS handshake."""
        raw = socket.socket()
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        raw.bind((source, 0))
        raw.setblocking(False)
        await asyncio.get_running_loop().sock_connect(raw, ("127.0.0.1", self.port))
        tls = {} if is_raw or not self.trust else {"ssl": self.trust, "server_hostname": "localhost"}
        reader, writer = await asyncio.open_connection(sock=raw, **tls)
        self.stack.callback(lambda: writer.transport.abort())  # A discarded writer closes its connection.
        return reader, writer

    async def status(self, request, source=GREEDY):
        """Returns the status of the response, or None if the connection is rejected. The connection stays open."""
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            reader, writer = await self.connect(source)
            writer.write(request)
            return int((await read_head(reader)).split()[1])

    async def check_other_client(self):
        """Checks that another client can keep connections to every site, including websockets."""
        for site in SITES:
            reader, writer = await self.connect(OTHER)
            for headers, status in ((b"", b" 200 "), (UPGRADE, b" 101 ")):
                writer.write(get("/", headers, site))
                assert status in await read_head(reader)

    def client_hello(self):
        outgoing = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            self.trust.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
        return outgoing.read()

    def peak_mib(self):
        status = Path(f"/proc/{self.program.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) / 1024

    def open_files(self):
        return len(list(Path(f"/proc/{self.program.pid}/fd").iterdir()))


@pytest.fixture(scope="module")
def endpoint():
    raise_limit()
    with running_cluster() as cluster:
        yield cluster.members[0].endpoint


@pytest.fixture
async def start(endpoint, tmp_path):
    """Yields a function that starts a proxy in front of three sites."""
    authority = Authority(tmp_path)
    pair = authority.issue("proxy")

    async def start_proxy(scheme, *flags, files=4096, memory_mib=4096):
        if scheme == "https":
            flags += (f"--tls-cert={pair.cert}", f"--tls-key={pair.key}")
        command = [sys.executable, "-c", SMALL_HOST, str(files), str(memory_mib), "route", "builtin"]
        command += ["--listen=127.0.0.1:0", "--stop-timeout=1ms", *flags]
        program = await programs.start("proxy", command, {"KVCTL_ENDPOINTS": endpoint})
        started_programs.append(program)
        port = int((await program.wait_line(r"listening on .*:(\d+)"))[1])
        return Proxy(program, port, client_context(authority.cert) if scheme == "https" else None, stack)

    started_programs = []
    async with (
        tcp_server(application) as address,
        Client(endpoint) as client,
        Programs() as programs,
        contextlib.AsyncExitStack() as stack,
    ):
        for site in SITES:
            routes = [f"{site}.example"]
            await stack.enter_async_context(announce(site, address=address, routes=routes, endpoints=client))
        yield start_proxy
        assert not [
            line
            for program in started_programs
            for line in program.lines
            if re.search("Traceback|ejected", line)
        ]
