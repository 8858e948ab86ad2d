"""Under a flood of HTTP/2 frames, `kvctl route builtin` stays within its memory limit and serves other clients."""

import asyncio
import contextlib
import itertools
import time

import pytest

from kvstore.services.proxy.clients import MIN_IDLE_S
from tests.integration.abuse import limited_proxy
from tests.integration.abuse.limited_proxy import GREEDY, MEMORY_MIB, OTHER
from tests.support.depth import DEPTH
from tests.support.routing import raw_http2 as h2

pytestmark = pytest.mark.slow
endpoint, start = limited_proxy.endpoint, limited_proxy.start

LIMIT_MIB = MEMORY_MIB // 2  # Connections may hold half of the host's memory.
OVERSHOOT_MIB = LIMIT_MIB // 16 + 4  # the growth between two checks, and the output of one call of the codec
FLOOD_S = 0.5
GET = h2.header_block(h2.request_fields(host=b"a.example"))
ENDLESS = h2.header_block(h2.request_fields(path=b"/endless", host=b"a.example"))
POST = h2.header_block(h2.request_fields(b"POST", host=b"a.example"))
LARGE_ENTRY = h2.header_frames(1, GET + h2.literal(b"a", b"a" * 4000, is_indexed=True))
REFERENCE = b"\xbe"  # expands to the latest entry of the dynamic table
NO_WINDOW = h2.setting(h2.INITIAL_WINDOW_SIZE, 0)


def reset(stream):
    return h2.frame(h2.RST_STREAM, 0, stream, h2.CANCEL)


def provoked_reset(stream):
    """Returns a request whose body exceeds its length, so that the proxy resets the stream."""
    head = h2.header_frames(stream, POST + h2.literal(b"content-length", b"1"), 0)
    return head + h2.frame(h2.DATA, 0, stream, b"a") + h2.frame(h2.DATA, h2.END_STREAM, stream, b"a")


# The first frames of each flood, and a function that returns further frames for an unused stream ID.
FLOODS = {
    "resets": (b"", lambda stream: h2.header_frames(stream, GET) + reset(stream)),
    "provoked resets": (b"", provoked_reset),
    "CONTINUATION": (h2.frame(h2.HEADERS, 0, 1, GET), lambda _: h2.frame(h2.CONTINUATION, 0, 1)),
    "one expanding header block": (
        LARGE_ENTRY,
        lambda stream: h2.header_frames(stream, GET + REFERENCE * 16000),
    ),
    "expanding headers": (LARGE_ENTRY, lambda stream: h2.header_frames(stream, GET + REFERENCE * 15, 0)),
    "expanding headers with resets": (
        LARGE_ENTRY,
        lambda stream: h2.header_frames(stream, GET + REFERENCE * 30) + reset(stream),
    ),
    "PING": (b"", lambda _: h2.frame(h2.PING, payload=bytes(8))),
    "SETTINGS": (b"", lambda _: h2.frame(h2.SETTINGS)),
    "empty frames": (h2.header_frames(1, POST, 0), lambda _: h2.frame(h2.DATA, 0, 1)),
    "zero windows": (NO_WINDOW, lambda stream: h2.header_frames(stream, ENDLESS) if stream < 256 else b""),
}


@pytest.fixture
async def proxy(start):
    started = await start("https", memory_mib=MEMORY_MIB)
    started.trust.set_alpn_protocols(["h2"])
    return started


async def connect(proxy, source):
    reader, writer = await proxy.connect(source)
    assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
    writer.write(h2.PREFACE)
    return h2.Responses(reader), writer


async def flood(proxy, name):
    """Sends frames for a limited time, and reads nothing."""
    first, more = FLOODS[name]
    with contextlib.suppress(OSError):
        _, writer = await connect(proxy, GREEDY)
        writer.transport.pause_reading()
        writer.write(first)
        async with asyncio.timeout(DEPTH * FLOOD_S):
            for stream in itertools.count(3, 400):
                data = b"".join(map(more, range(stream, stream + 400, 2)))
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(0 if data else FLOOD_S)


@pytest.mark.parametrize(
    ("name", "connection_count"),
    [*((name, 1) for name in FLOODS), ("expanding headers", 40), ("zero windows", 40)],
)
async def test_memory_is_bounded_and_another_client_is_served(proxy, name, connection_count):
    responses, writer = await connect(proxy, OTHER)
    streams, visited_at = itertools.count(1, 2), time.monotonic()

    async def visit():
        nonlocal responses, writer, visited_at
        previous_at, visited_at = visited_at, time.monotonic()
        writer.write(h2.header_frames(stream := next(streams), GET))
        await asyncio.wait_for(responses.wait([stream]), 20)
        # The floods can stall this process, and a proxy that is short of memory closes idle connections first.
        if stream not in responses.statuses and time.monotonic() - previous_at >= MIN_IDLE_S:
            responses, writer = await connect(proxy, OTHER)
            writer.write(h2.header_frames(stream, GET))
            await asyncio.wait_for(responses.wait([stream]), 20)
        assert responses.statuses.get(stream) == 200

    await visit()
    before_mib = proxy.peak_mib()
    floods = asyncio.gather(*(flood(proxy, name) for _ in range(connection_count)))
    while not floods.done():
        await asyncio.wait([floods], timeout=0.05)
        await visit()
    await floods
    assert proxy.peak_mib() - before_mib < LIMIT_MIB + OVERSHOOT_MIB


async def test_floods_of_resets_and_headers_end_their_connection(proxy):
    for name, count in (
        ("resets", 5000),
        ("CONTINUATION", 20),
        ("one expanding header block", 1),
        ("provoked resets", 20_000),
    ):
        first, more = FLOODS[name]
        responses, writer = await connect(proxy, GREEDY)
        writer.write(first + b"".join(map(more, range(3, 3 + 2 * count, 2))))
        closed = asyncio.create_task(responses.wait([0]))  # Stream 0 lasts as long as the connection.
        assert (await asyncio.wait([closed], timeout=10))[0], name
