"""The limits of `kvctl route builtin`, with and without TLS. A client that reaches a limit must not affect another.

Different loopback addresses stand for different clients."""

import asyncio
import contextlib
import re
import socket
import ssl
import sys
import time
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
from tools.launcher.waiting import until

both_schemes = pytest.mark.parametrize("scheme", ["http", "https"])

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
        self.stack.callback(writer.transport.abort)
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


async def until_closed(streams, first=b"", trickle=b""):
    """Sends `first`, and then `trickle` five times per second. Returns the seconds until the proxy closes the
    connection, and the status of its response or None."""
    reader, writer = streams
    started, received = time.monotonic(), b""
    writer.write(first)
    with contextlib.suppress(ConnectionError):
        while not reader.at_eof():
            writer.write(trickle)
            with contextlib.suppress(TimeoutError):
                received += await asyncio.wait_for(reader.read(65536), 0.2)
    return time.monotonic() - started, int(received[9:12]) if received.startswith(b"HTTP") else None


@pytest.mark.deep
async def test_idle_connections_slow_headers_and_slow_handshakes_are_closed(start):
    cases = []
    for scheme in ("http", "https"):
        proxy = await start(scheme)
        for first, trickle, status in (
            (b"", b"", None),
            (get(), b"", 200),
            (get()[:-2] + b"X: ", b"x", None),
        ):
            cases.append(
                (75, status, asyncio.create_task(until_closed(await proxy.connect(), first, trickle)))
            )
    for first, trickle in ((b"", b""), (proxy.client_hello(), b""), (b"\x16\x03\x01\x10\x00", b"\x01")):
        streams = await proxy.connect(is_raw=True)
        cases.append((60, None, asyncio.create_task(until_closed(streams, first, trickle))))
    await proxy.check_other_client()
    for limit_s, status, close_task in cases:
        assert await close_task == (pytest.approx(limit_s + 1, abs=3), status)


@pytest.mark.slow
@both_schemes
async def test_slow_bodies_get_408(start, scheme):
    proxy = await start(scheme, "--timeout=1s")
    cases = [
        (post(b"Content-Length: 1000"), b"x", 408),
        (post(b"Content-Length: 100000"), b"x", 408),
        (post(b"Transfer-Encoding: chunked"), b"", 408),
        (post(b"Transfer-Encoding: chunked") + b"1;", b"x", 408),
        (post(b"Connection: close\r\nContent-Length: 100000"), bytes(10000), 200),
    ]
    close_tasks = [until_closed(await proxy.connect(), first, trickle) for first, trickle, _ in cases]
    results = await asyncio.wait_for(asyncio.gather(*close_tasks), 20)
    assert [status for _, status in results] == [status for *_, status in cases]


@pytest.mark.deep
@both_schemes
async def test_chunked_body_may_be_a_slow_stream(start, scheme):
    reader, writer = await (await start(scheme, "--timeout=1s")).connect()
    writer.write(post(b"Transfer-Encoding: chunked"))
    for _ in range(10):
        writer.write(b"1\r\nx\r\n")
        await asyncio.sleep(0.2)
    writer.write(b"0\r\n\r\n")
    assert b" 200 " in await read_head(reader)


@pytest.mark.slow
@both_schemes
@pytest.mark.parametrize("requests", [get("/endless"), get(site="unrouted") * 50_000], ids=["large", "many"])
async def test_client_that_does_not_read_is_disconnected(start, scheme, requests):
    proxy = await start(scheme, "--timeout=1s")
    await proxy.check_other_client()
    files, before_mib = proxy.open_files(), proxy.peak_mib()
    _, writer = await proxy.connect()
    writer.write(requests)
    await until(lambda: proxy.open_files() > files, "the connection")
    await until(lambda: proxy.open_files() <= files, "the disconnect")
    assert proxy.peak_mib() - before_mib < 8


@pytest.mark.slow
@both_schemes
async def test_header_sizes(start, scheme):
    proxy = await start(scheme)

    def headers(count, size):
        return get("/", (b"X: %b\r\n" % (b"x" * (size - 3))) * count)

    accepted = [headers(1, 16384), headers(127, 10), headers(4, 16000), get("/" + "x" * 16000)]
    rejected = [headers(1, 16385), headers(128, 10), headers(5, 14000), get("/" + "x" * 16384)]
    assert [await proxy.status(request) for request in accepted + rejected] == [200] * 4 + [400] * 4


@pytest.mark.slow
async def test_oversized_handshake_is_rejected(start):
    proxy = await start("https")
    message = b"\x01" + (120_000).to_bytes(3) + bytes(5 * 16384 - 4)
    records = [b"\x16\x03\x01\x40\x00" + message[at : at + 16384] for at in range(0, len(message), 16384)]
    took_s, _ = await until_closed(await proxy.connect(is_raw=True), b"".join(records))
    assert took_s < 8, "only the timeout has closed the connection"


@pytest.mark.slow
@both_schemes
@pytest.mark.parametrize("kind", ["silent", "websockets of one site", "websockets of all sites"])
async def test_one_client_cannot_take_all_descriptors(start, scheme, kind):
    proxy = await start(scheme, files=FILE_LIMIT)
    if kind != "silent":
        sites = SITES if "all" in kind else SITES[:1]
        statuses = [
            await proxy.status(get("/", UPGRADE, sites[n % len(sites)])) for n in range(FILE_LIMIT // 2)
        ]
        assert statuses[:190] == [101] * 190 and statuses[-1] != 101
    for _ in range(FILE_LIMIT):
        await proxy.connect(is_raw=True)
    await proxy.program.wait_line("too many open connections")
    await proxy.check_other_client()


@pytest.mark.deep
@both_schemes
async def test_trusted_proxy_may_use_more_descriptors_than_a_client(start, scheme):
    counts = []
    for flags in ((), (f"--trust={GREEDY}",)):
        proxy = await start(scheme, *flags, files=FILE_LIMIT)
        before = proxy.open_files()
        for _ in range(FILE_LIMIT):
            last, _ = await proxy.connect(is_raw=True)
        assert await last.read() == b""
        counts.append(proxy.open_files() - before)
    assert counts == [pytest.approx((FILE_LIMIT - 32) * 8 / 9, abs=1), FILE_LIMIT - 32]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("scheme", "kind"),
    [
        *((scheme, kind) for scheme in ("http", "https") for kind in ("headers", "bodies", "responses")),
        ("https", "handshakes"),
    ],
)
async def test_memory_is_bounded_at_the_expense_of_the_greediest_client(start, scheme, kind):
    proxy = await start(scheme, memory_mib=MEMORY_MIB)
    reader, writer = await proxy.connect(OTHER)
    writer.write(get("/", UPGRADE))
    assert b" 101 " in await read_head(reader)
    before_mib = proxy.peak_mib()
    large = get("/", (b"X: %b\r\n" % (b"x" * 15000)) * 4)[:-2]
    data, count = {
        "headers": (large, 1500),
        "bodies": (large + b"Content-Length: 65000\r\n\r\n" + bytes(64000), 600),
        "responses": (get("/endless"), 200),
        "handshakes": (proxy.trust and proxy.client_hello(), 2500),
    }[kind]
    for _ in range(count):
        with contextlib.suppress(ConnectionError):
            _, greedy = await proxy.connect(is_raw=kind == "handshakes")
            greedy.write(data)
            # The proxy checks its memory periodically, so data that arrives between two checks can exceed the limit.
            await asyncio.sleep(len(data) / 20e6)
    await proxy.program.wait_line(f"closing connections from {GREEDY}: .* {MEMORY_MIB // 2} MiB")
    await proxy.check_other_client()
    assert not reader.at_eof() and reader.exception() is None
    assert proxy.peak_mib() - before_mib < MEMORY_MIB
