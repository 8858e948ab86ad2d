"""The settings and input that the fuzzers of the built-in proxy share."""

import asyncio
import os

SEED = os.environ.get("FUZZ_SEED", "0")
CASE_S = 20  # shorter than every timeout of the proxy, so that waiting for a timeout counts as a hang
SMUGGLED = b"GET /smuggled HTTP/1.1\r\nHost: shop.example\r\n\r\n"
WORDS = (
    *(bytes([byte]) for byte in b"\r\n\t \0\x0b\x7f\xff:;,/\\?#@*+-0"),
    *(b"\r\n", b"\r\n\r\n", b"\r\n ", b"0\r\n\r\n", b"0x", b"f" * 16, b"9" * 30, b"HTTP/1.0", b"HTTP/2.0"),
    *(b"HEAD", b"CONNECT", b"PRI", b"101", b"204", b"304", b"http://", b"chunked", SMUGGLED),
)


def fragments(data, random):
    offsets = sorted(random.randrange(len(data) + 1) for _ in range(random.choice((0, 1, 3, 12))))
    return [
        data[start:end]
        for start, end in zip([0, *offsets], [*offsets, len(data)], strict=True)
        if start < end
    ]


async def send(writer, data, random):
    for part in fragments(data, random):
        if not writer.is_closing():
            writer.write(part)
        for _ in range(random.randrange(4)):
            await asyncio.sleep(0)
