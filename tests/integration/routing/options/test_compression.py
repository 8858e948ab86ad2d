"""The route option compress, over HTTP/1.1 and HTTP/2.

Invariants: a client decodes exactly the application's body, from a coding that it accepts, and can decode each part of
a stream before the application sends the next.
"""

import asyncio
import random
import zlib
from compression import zstd

import pytest

from kvstore.services.proxy.exchange import BUFFER_BYTES
from kvstore.services.proxy.rewriting import encoders
from kvstore.services.proxy.rewriting.encoders import StreamEncoder
from tests.integration.routing.options.conftest import TEXT
from tests.support.depth import scaled
from tools.launcher.waiting import until

DECODERS = {"zstd": zstd.ZstdDecompressor, "gzip": lambda: zlib.decompressobj(31)}
CHOICES = {
    "gzip, deflate, br, zstd": "zstd",
    "gzip": "gzip",
    "zstd;q=0.5, GZIP": "gzip",
    "zstd ; q=0.001": "zstd",
    "*": "gzip",
    "*, gzip;q=0": None,
    "gzip;q=0.1, identity": None,
    "gzip;q=none": None,
    "br": None,
    "": None,
}
SIZES = (0, 1023, 1024, BUFFER_BYTES, BUFFER_BYTES + 1, 2 * BUFFER_BYTES, len(TEXT))


async def fetch(client, path, accepted="gzip", method="GET", headers=(), **response_headers):
    """Returns the response and its body as it was sent."""
    headers = {"Accept-Encoding": accepted, **dict(headers)}
    async with client.stream(method, path, headers=headers, params=response_headers) as response:
        return response, b"".join([part async for part in response.aiter_raw()])


@pytest.mark.parametrize("seed", range(scaled(1)))
async def test_a_client_decodes_the_body_from_a_coding_that_it_accepts(site, client, seed):
    rng = random.Random(seed)
    site.deploy(compress=True)
    sizes = [*SIZES, *(rng.randrange(300_000) for _ in range(3))]
    cases = [(accepted, size) for accepted in DECODERS for size in sizes]
    for accepted, size in cases + [(accepted, rng.choice(SIZES[2:5])) for accepted in CHOICES]:
        response, body = await fetch(client, f"/{size}", accepted)
        coding = CHOICES.get(accepted, accepted) if size >= 1024 else None
        assert response.headers.get("Content-Encoding") == coding
        assert response.headers.get("Vary") == ("Accept-Encoding" if size >= 1024 else None)
        if coding:
            decoder = DECODERS[coding]()
            assert len(body) < size / 2 and response.headers["Accept-Ranges"] == "none"
            body = decoder.decompress(body)
            assert decoder.eof and not decoder.unused_data
        assert body == TEXT[:size]
    assert StreamEncoder.open_count == 0


async def test_what_must_not_change_is_passed_on(site, client):
    site.deploy(compress=True)
    for options in (
        {"Content-Type": "image/png"},
        {"Content-Type": "text/event-stream"},
        {"Cache-Control": "max-age=1, No-Transform"},
        {"Content-Encoding": "br"},
        {"Repr-Digest": "sha-256=:a:"},
        {"status": 206, "Content-Range": "bytes 0-4999/9000"},
        {"headers": {"Range": "bytes=0-"}},
        {"headers": {"Cache-Control": "no-transform"}},
    ):
        response, body = await fetch(client, "/5000", ETag='"v1"', **options)
        assert body == TEXT[:5000] and response.headers["ETag"] == '"v1"', options
    response, _ = await fetch(client, "/5000", method="HEAD")
    assert (response.headers["Content-Length"], response.headers["Vary"]) == ("5000", "Accept-Encoding")
    for kind in ("application/json; charset=utf-8", "image/svg+xml", "Text/CSS", "application/javascript"):
        assert len((await fetch(client, "/5000", **{"Content-Type": kind}))[1]) < 2500


@pytest.mark.parametrize("coding", DECODERS)
async def test_a_stream_is_not_delayed(site, client, coding):
    site.deploy(compress=True)
    rng, decoder = random.Random(coding), DECODERS[coding]()
    async with (
        asyncio.timeout(20),
        client.stream("GET", "/chunks", headers={"Accept-Encoding": coding}) as response,
    ):
        parts = response.aiter_raw()
        for size in (1, 20, *(rng.randrange(1, 200_000) for _ in range(5)), 1):
            site.application.chunks.put_nowait(TEXT[:size])
            decoded = b""
            while len(decoded) < size:
                decoded += decoder.decompress(await anext(parts))
            assert decoded == TEXT[:size]
        site.application.chunks.put_nowait(None)
        assert decoder.decompress(b"".join([part async for part in parts])) == b"" and decoder.eof


@pytest.mark.parametrize("coding", DECODERS)
async def test_small_chunks_that_arrive_together_are_compressed_together(site, client, coding):
    site.deploy(compress=True)
    for start in range(0, 20_000, 10):
        site.application.chunks.put_nowait(TEXT[start : start + 10])
    site.application.chunks.put_nowait(None)
    _, body = await fetch(client, "/chunks", coding)
    assert DECODERS[coding]().decompress(body) == TEXT[:20_000] and len(body) < 10_000


@pytest.mark.parametrize("size", [5000, 100_000])
async def test_validators_stay_correct(site, client, size):
    site.deploy(compress=True)

    async def get(accepted="gzip", method="GET", etag='"v1"', **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        return (await fetch(client, f"/{size}", accepted, method, headers, ETag=etag, Vary="Cookie"))[0]

    etags = {accepted: (await get(accepted)).headers["ETag"] for accepted in ("gzip", "zstd", "")}
    assert len(set(etags.values())) == 3
    for accepted, etag in etags.items():
        response = await get(accepted, If_None_Match=etag)
        assert (response.status_code, response.headers["ETag"]) == (304, etag)
        assert response.headers["Vary"] == "Cookie, Accept-Encoding"
        await get("", "PUT", If_Match=etag)
        assert site.application.received["If-Match"] == '"v1"'
    assert (await get("", If_None_Match=etags["gzip"])).status_code == 200
    await get(Range="bytes=9-", If_Range=etags["gzip"])
    assert site.application.received["If-Range"] != '"v1"'
    assert (await get(etag='W/"v1"')).headers["ETag"] == 'W/"v1"'


async def test_a_deployment_changes_the_option(site, client):
    site.deploy("b", compress=True)
    responses = [(await fetch(client, "/5000", ETag='"v1"'))[0] for _ in range(2)]
    assert {response.headers.get("Content-Encoding") for response in responses} == {None, "gzip"}
    for etag in [response.headers["ETag"] for response in responses for _ in range(2)]:
        response, _ = await fetch(client, "/5000", headers={"If-None-Match": etag}, ETag='"v1"')
        assert (response.status_code, response.headers["ETag"]) == (304, etag)
    site.local.withdraw("b")
    response, body = await fetch(client, "/5000")
    assert body == TEXT[:5000] and "Vary" not in response.headers


async def test_streams_beyond_the_limit_are_sent_uncompressed(site, client, monkeypatch):
    monkeypatch.setattr(encoders, "MAX_STREAM_ENCODERS", 1)
    site.deploy(compress=True)
    async with client.stream("GET", "/chunks"):
        assert (await fetch(client, "/100000"))[1] == TEXT[:100_000]
    await client.aclose()
    await until(lambda: StreamEncoder.open_count == 0, "the abandoned stream to release its encoder")
    site.application.chunks.put_nowait(None)


async def test_a_large_response_leaves_turns_to_other_requests(site, client, monkeypatch):
    site.deploy(compress=True)
    encode, turn_bytes = StreamEncoder.encode, [0]

    def counting(self, is_last):
        turn_bytes[-1] += len(self.pending)
        asyncio.get_running_loop().call_soon(turn_bytes.append, 0)
        return encode(self, is_last)

    monkeypatch.setattr(StreamEncoder, "encode", counting)
    await fetch(client, f"/{len(TEXT)}")
    assert sum(turn_bytes) == len(TEXT) and max(turn_bytes) <= 2 * BUFFER_BYTES  # one part, and the last


@pytest.mark.parametrize("version", ["1.1", "2"])
async def test_a_client_notices_an_incomplete_compressed_response(start, version):
    site = await start()
    site.local.announce("a", site.address, compress=True)
    status, output = await site.curl("/broken", f"--http{version}", "-i", "-HAccept-Encoding: gzip")
    assert status != 0 and StreamEncoder.open_count == 0, output
