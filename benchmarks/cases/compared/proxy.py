"""Scenarios in which the built-in proxy serves active requests while other requests stay open and idle."""

import asyncio
import contextlib
from functools import partial
from pathlib import Path
from tempfile import mkdtemp

import ngh2
from aiohttp import web

from benchmarks.cases.cpu import timed
from benchmarks.cases.routed.page_load import relay_to
from benchmarks.cases.routed.photos import MEMORY_MIB, connect
from benchmarks.cases.routed.request_rate import LIMITED_KVCTL
from benchmarks.cases.watches.writer import for_each
from benchmarks.proxy_training import HOST, respond, send_http1, send_http2
from tools.launcher.certificates import Authority, client_context
from tools.launcher.ports import free_ports
from tools.launcher.routing import http_server

IDLE = {"none": 0, "websockets": 500, "events": 500, "downloads": 20, "uploads": 4}
"""The lowest number of idle requests of each kind. Twice as many still fit into a proxy with MEMORY_MIB."""
PLAIN_HOST = "idle.localhost"  # Thousands of TLS handshakes would take longer than the workloads.
PAGE_REQUESTS, PAGE_DELAY_S = 80, 0.1
UPLOAD, DOWNLOAD = bytes(2 << 20), bytes(8 << 20)
UPGRADE = {"status": 101, "headers": {"Connection": "Upgrade", "Upgrade": "websocket"}}


def scenarios(random):
    for kind, lowest in IDLE.items():
        yield f"idle-{kind}", partial(proxy, kind=kind), {"idle": random.randint(lowest, 2 * lowest)}


async def application(held, request):
    """Responds to a request. An idle request stays in the set `held` until the proxy closes it."""
    kind = request.path[1:]
    if kind.isdigit():
        return await respond(request)
    assert len(await request.content.read()) == (request.content_length or 0)
    if kind not in IDLE:
        await asyncio.sleep(PAGE_DELAY_S if kind == "page" else 0)
        return web.Response()
    held.add(task := asyncio.current_task())
    task.add_done_callback(held.remove)
    response = web.StreamResponse(**UPGRADE if kind == "websockets" else {})
    response.content_type = "text/event-stream" if kind == "events" else "application/octet-stream"
    await response.prepare(request)
    await response.write(DOWNLOAD if kind == "downloads" else b"\n")
    await asyncio.Future()


async def send(codec, reader, writer, path, count, body):
    """Sends concurrent requests on an HTTP/2 connection, and waits for the headers of their responses."""
    fields = [(b":method", b"POST"), (b":scheme", b"https"), (b":authority", HOST.encode()), (b":path", path)]
    for _ in range(count):
        stream = codec.send_request([*fields, (b"content-length", b"%d" % len(body))])
        codec.send_data(stream, body, end_stream=True)
    while count:
        writer.write(codec.data_to_send())
        codec.receive_data(await reader.read(1 << 18))
        assert not reader.at_eof(), "the proxy has closed the connection"
        for event in codec.events():
            if isinstance(event, ngh2.ResponseReceived):
                assert (b":status", b"200") in event.headers, event.headers
                count -= 1


async def start_proxy(bench, build, address, port, plain_port, pair):
    """Starts a member, an announcer for `address`, and the proxy. Returns the proxy's process ID."""
    cluster = await bench.cluster(str(build.bin / "kvstore"), bench.programs, 1)
    kvctl = [build.bin / "python", "-Pc", LIMITED_KVCTL, str(MEMORY_MIB), "--endpoints", *cluster.endpoints]
    announce = ["announce", "web", f"--address={address}", f"--route={HOST}", "--check=none", "--ttl=60s"]
    announce.append(f"--route={PLAIN_HOST}")
    route = ["route", "builtin", f"--listen-https=127.0.0.1:{port}", f"--state-dir={bench.folder}/{port}"]
    route += [f"--tls-cert={pair.cert}", f"--tls-key={pair.key}", "--timeout=1h"]  # keeps idle requests
    route.append(f"--listen=127.0.0.1:{plain_port}")
    for arguments, ready in ((announce, "announced "), (route, "HTTPS on")):
        program = await bench.programs.start(arguments[0], kvctl + arguments)
        await program.wait_line(ready)
    return program.pid


@contextlib.asynccontextmanager
async def proxy(bench, build, kind, idle):
    authority, (port, plain_port), held = Authority(Path(mkdtemp(dir=bench.folder))), free_ports(2), set()
    http1, http2 = client_context(authority.cert), client_context(authority.cert)
    http2.set_alpn_protocols(["h2"])

    async def run(work, *arguments):
        cost = await timed([pid], partial(work, *arguments))
        assert len(held) == idle, f"only {len(held)} of {idle} idle requests are still open"
        return cost

    async def open_idle(number):
        source = f"127.0.1.{number % 250 + 1}", 0
        reader, writer = await asyncio.open_connection("127.0.0.1", plain_port, local_addr=source)
        stack.callback(writer.close)
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n" if kind == "websockets" else ""
        writer.write(f"GET /{kind} HTTP/1.1\r\nHost: {PLAIN_HOST}\r\n{upgrade}\r\n".encode())
        await reader.readline()

    async with http_server(partial(application, held)) as address, contextlib.AsyncExitStack() as stack:
        pid = await start_proxy(bench, build, address, port, plain_port, authority.issue("web", hosts=[HOST]))
        if kind != "uploads":
            await for_each(range(idle), open_idle, in_flight=32)
        # A small flow-control window slows only a visitor who is some distance away.
        relay = await asyncio.start_server(partial(relay_to, port), "127.0.0.1", 0)
        stack.callback(relay.close)
        reader, writer = await connect(relay.sockets[0].getsockname()[1], "127.0.0.1")
        stack.callback(writer.transport.abort)
        codec = ngh2.Connection(ngh2.Role.CLIENT)
        codec.initiate_connection()
        visit = partial(send, codec, reader, writer)
        await visit(b"/0", 1, b"{}")  # The proxy soon closes a connection that has sent no request.
        if kind == "uploads":
            await for_each(range(idle), lambda _: visit(b"/uploads", 1, UPLOAD), in_flight=1)
        yield {
            "page": partial(run, visit, b"/page", PAGE_REQUESTS, b"{}"),
            "upload": partial(run, visit, b"/upload", 1, UPLOAD),
            "http1": partial(run, send_http1, port, http1),
            "http2": partial(run, send_http2, port, http2),
        }
        for task in held:
            task.cancel()
        await asyncio.gather(*held, return_exceptions=True)
