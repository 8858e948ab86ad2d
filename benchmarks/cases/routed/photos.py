"""Compares the peak memory of the built-in proxy and of Caddy while 50 visitors load 100 photos each over HTTP/2.

Each visitor has its own address and Chromium's windows, requests all photos at once, and reads 2 MB per second. Each
proxy is told that it has 256 MiB. The kernel does not enforce that limit, so that a proxy that exceeds it still has a
figure. The figure is the peak resident size, which excludes socket buffers. The case fails if the built-in
proxy cuts off a visitor.
"""

import asyncio
import re
import socket
import ssl
import tempfile
import time
from pathlib import Path

import ngh2

from benchmarks.cases.routed.request_rate import CADDY, HOST, start
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import HEADLINE
from kvstore.shared.open_files import raise_limit
from tools.launcher.process import ProgramFailed, Programs

VISITORS, PHOTOS, PHOTO_BYTES, MEMORY_MIB = 50, 100, 600_000, 256
BYTES_PER_S = 2_000_000
STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES = 6 << 20, 15 << 20
READ_BYTES = 128 * 1024


async def connect(port: int, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.set_alpn_protocols(["h2"])
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)  # A slow link does not buffer megabytes.
    sock.bind((address, 0))
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
    return await asyncio.open_connection(sock=sock, ssl=tls, server_hostname=HOST)


async def visit(port: int, address: str, photo_count: int) -> bool:
    """Returns whether all photos arrived completely."""
    reader, writer = await connect(port, address)
    codec = ngh2.Connection(ngh2.Role.CLIENT)
    codec.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES})
    codec.set_local_window_size(CONNECTION_WINDOW_BYTES)
    fields = [(b":method", b"GET"), (b":scheme", b"https"), (b":authority", HOST.encode())]
    for number in range(photo_count):
        codec.send_request([*fields, (b":path", b"/photo?%d" % number)], end_stream=True)
    started_at, received_bytes, open_count = time.monotonic(), 0, photo_count
    try:
        while open_count:
            writer.write(codec.data_to_send())
            await asyncio.sleep(started_at + received_bytes / BYTES_PER_S - time.monotonic())
            data = await reader.read(READ_BYTES)
            if not data:
                break
            codec.receive_data(data)
            for event in codec.events():
                if isinstance(event, ngh2.DataReceived):
                    received_bytes += len(event.data)
                elif isinstance(event, ngh2.StreamClosed):
                    open_count -= 1
    except OSError, ngh2.NGH2Error:
        return False
    finally:
        writer.transport.abort()
    return received_bytes == photo_count * PHOTO_BYTES


async def peak_mib(bench: Bench, name: str) -> float:
    """Starts new proxies, because a peak lasts as long as its process. Raises ProgramFailed."""
    folder = Path(tempfile.mkdtemp(prefix="photos-", dir=bench.folder))
    (folder / "photo").write_bytes(bytes(PHOTO_BYTES))
    addresses = [f"127.0.1.{number + 1}" for number in range(bench.size(VISITORS, 2))]
    async with Programs() as programs:
        port, pid = (await start(programs, folder, MEMORY_MIB))[name, "https"]
        started_at = time.monotonic()
        results = await asyncio.gather(
            *(visit(port, address, bench.size(PHOTOS, 10)) for address in addresses)
        )
        took_s, status = time.monotonic() - started_at, Path(f"/proc/{pid}/status").read_text()
    peak = int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1024
    summary = (
        f"{name}: {peak:.0f} MiB; {sum(results)} of {len(results)} visitors got all photos in {took_s:.0f} s"
    )
    if name == KVSTORE and not all(results):
        raise ProgramFailed(summary)
    bench.say(summary)
    return peak


async def measure(bench: Bench) -> list[Figure]:
    """Starts its own member, so it needs no shared cluster. Raises ProgramFailed."""
    raise_limit()  # The instance may get a connection for every photo.
    values: dict[str, list[float]] = {KVSTORE: [], CADDY: []}
    for name in bench.alternate(servers=tuple(values)):
        values[name].append(await peak_mib(bench, name))
    label = f"built-in proxy, peak memory while {VISITORS} visitors load {PHOTOS} photos each over HTTP/2"
    return [Figure(HEADLINE, label, "MiB", values, at_least=1.0)]
