"""Compares the time in which Chromium loads a page with 100 images through the built-in proxy and through Caddy.

Each load uses a new browser, and counts from the start of the connection to the load event. A TCP relay adds a round
trip of 50 ms, also to the TCP handshake. The relay does not model congestion control.
"""

import asyncio
import contextlib
import functools
import os
import re
import tempfile
from pathlib import Path

from benchmarks.cases.routed.request_rate import CADDY, HOST, start
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import HEADLINE
from tools.launcher.process import ProgramFailed, Programs
from tools.launcher.programs import require_program

IMAGES, IMAGE_BYTES, ROUND_TRIP_S = 100, 10_000, 0.05
IMAGE = '<svg xmlns="http://www.w3.org/2000/svg" width="8" height="8"><!--%s--></svg>'
PAGE = """<!doctype html><link rel="icon" href="data:,"><script>onload = () => {
  const elapsed = performance.now() - performance.getEntriesByType("navigation")[0].connectStart;
  document.title = `${[...document.images].filter((image) => image.naturalWidth).length} images in ${elapsed} ms`;
}</script>"""


async def _delay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies one direction of a connection, half a round trip late."""
    now, in_flight = asyncio.get_running_loop().time, asyncio.Queue[tuple[float, bytes]]()

    async def deliver() -> None:
        while (packet := await in_flight.get())[1]:
            await asyncio.sleep(packet[0] - now())
            if not writer.is_closing():
                writer.write(packet[1])
        writer.close()

    delivery = asyncio.create_task(deliver())
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 20):
            in_flight.put_nowait((now() + ROUND_TRIP_S / 2, data))
    in_flight.put_nowait((0, b""))
    await delivery


async def relay_to(port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await asyncio.sleep(ROUND_TRIP_S)
    from_proxy, to_proxy = await asyncio.open_connection("127.0.0.1", port)
    await asyncio.gather(_delay(reader, to_proxy), _delay(from_proxy, writer))


async def load_ms(folder: Path, port: int) -> float:
    """Returns the milliseconds for one load through the proxy at `port`. Raises ProgramFailed."""
    async with await asyncio.start_server(functools.partial(relay_to, port), "127.0.0.1", 0) as relay:
        browser = await asyncio.create_subprocess_exec(
            *("timeout", "60", require_program("chromium"), "--headless", "--no-sandbox", "--disable-gpu"),
            *(
                "--no-proxy-server",
                "--disable-background-networking",
                "--ignore-certificate-errors",
                "--dump-dom",
            ),
            f"--host-resolver-rules=MAP {HOST} 127.0.0.1, MAP * ~NOTFOUND",
            f"https://{HOST}:{relay.sockets[0].getsockname()[1]}/page.html",
            env={**os.environ, "HOME": tempfile.mkdtemp(dir=folder)},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
        page = (await browser.communicate())[0].decode()
    if not (match := re.search(rf"<title>{IMAGES} images in ([\d.]+) ms", page)):
        raise ProgramFailed(f"Chromium did not load all images: {page[:600]}")
    return float(match[1])


async def measure(bench: Bench) -> list[Figure]:
    """Starts its own member, so it needs no shared cluster. Raises ProgramFailed."""
    folder = Path(tempfile.mkdtemp(prefix="page-", dir=bench.folder))
    (folder / "image.svg").write_text(IMAGE % ("x" * IMAGE_BYTES))
    (folder / "page.html").write_text(PAGE + "".join(f'<img src="image.svg?{n}">' for n in range(IMAGES)))
    values: dict[str, list[float]] = {KVSTORE: [], CADDY: []}
    async with Programs() as programs:
        proxies = await start(programs, folder)
        for name in bench.alternate(servers=tuple(values)):
            port, _ = proxies[name, "https"]
            if not values[name]:
                await load_ms(folder, port)  # warms up
            values[name].append(await load_ms(folder, port))
            bench.say(f"{name}: {values[name][-1]:.0f} ms")
    label = (
        f"built-in proxy, Chromium loads {IMAGES} images with a round trip of {ROUND_TRIP_S * 1000:.0f} ms"
    )
    return [Figure(HEADLINE, label, "ms", values, at_least=1.0)]
