"""The limits of `kvctl route builtin`, with and without TLS. A client that reaches a limit must not affect another.

Different loopback addresses stand for different clients."""

import asyncio
import contextlib
import time

import pytest

from tests.integration.abuse import limited_proxy
from tests.integration.abuse.limited_proxy import (
    FILE_LIMIT,
    GREEDY,
    MEMORY_MIB,
    OTHER,
    SITES,
    UPGRADE,
    get,
    post,
)
from tests.support.routing.instances import read_head
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow

endpoint, start = limited_proxy.endpoint, limited_proxy.start
both_schemes = pytest.mark.parametrize("scheme", ["http", "https"])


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


@both_schemes
async def test_header_sizes(start, scheme):
    proxy = await start(scheme)

    def headers(count, size):
        return get("/", (b"X: %b\r\n" % (b"x" * (size - 3))) * count)

    accepted = [headers(1, 16384), headers(127, 10), headers(4, 16000), get("/" + "x" * 16000)]
    rejected = [headers(1, 16385), headers(128, 10), headers(5, 14000), get("/" + "x" * 16384)]
    assert [await proxy.status(request) for request in accepted + rejected] == [200] * 4 + [400] * 4


async def test_oversized_handshake_is_rejected(start):
    proxy = await start("https")
    message = b"\x01" + (120_000).to_bytes(3) + bytes(5 * 16384 - 4)
    records = [b"\x16\x03\x01\x40\x00" + message[at : at + 16384] for at in range(0, len(message), 16384)]
    took_s, _ = await until_closed(await proxy.connect(is_raw=True), b"".join(records))
    assert took_s < 8, "only the timeout has closed the connection"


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
    available = FILE_LIMIT - 32 - 1  # The listener has one duplicate descriptor at this limit.
    assert counts == [pytest.approx(available * 8 / 9, abs=1), available]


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
