"""Fuzzes the built-in proxy's HTTP/2 input over loopback, with interleaved streams, hostile fields and mutated frames.

Whatever the client sends:
- the proxy does not crash, raises no unexpected exception, and leaves no connection or task behind;
- the instance receives only requests that the proxy has written, and that are valid for an independent strict parser;
- the next client gets its own response on the connections that remain in the pool.

The same seed gives the same bytes. `make verify-generated` runs more cases, and sets FUZZ_SEED to try new ones.
"""

import asyncio
import contextlib
import gc
import logging
from random import Random

import hpack
import pytest
import uvloop

from kvstore.services.certificates.context import offer_http2
from kvstore.services.proxy.certificates import Certificates
from tests.fuzz.http_reference import Incomplete, Malformed, Reader
from tests.fuzz.proxy_input import CASE_S, SEED, SMUGGLED, WORDS, fragments, send
from tests.support.depth import scaled
from tests.support.routing import raw_http2 as h2
from tests.support.routing.instances import local_proxy
from tools.launcher.certificates import Authority, client_context

MUTATED_S = 0.02  # A mutated frame may never end, so the client disconnects after this time.
NUMBERS = (0, 1, 2, 3, 5, 100, 16384, 65535, 2**24, 2**31 - 1, 2**31, 2**32 - 1)
FIELDS = (
    (b"cookie", b"a=1"),
    (b"cookie", b"b=2"),
    (b"te", b"trailers"),
    (b"empty", b""),
    (b"x-forwarded-for", b"10.0.0.1"),
    (b"expect", b"100-continue"),
)
HOSTILE_FIELDS = (
    *((b"content-length", value) for value in (b"0", b"1", b"5", b"+5", b"5, 5", b"70000", b"9" * 30)),
    *((b"transfer-encoding", b"chunked"), (b"Transfer-Encoding", b"chunked"), (b"upgrade", b"websocket")),
    *((b"connection", b"upgrade"), (b"host", b"other.example"), (b":protocol", b"websocket"), (b"", b"a")),
    *(
        (b"a", b"b\r\ninjected: 1"),
        (b"a", b"b\ninjected: 1"),
        (b"injected: 1\r\na", b"b"),
        (b"injected:a", b"b"),
    ),
    *((b":method", value) for value in (b"CONNECT", b"HEAD", b"head", b"OPTIONS", b"GET /a")),
    *((b":path", value) for value in (b"", b"*", b"a", b"http://a/", b"/ HTTP/1.1\r\ninjected: 1\r\na:")),
    *((b":scheme", b"other"), (b":authority", b""), (b":authority", b"a@localhost"), (b"a", b"a" * 20_000)),
)


def random_requests(random):
    """Returns the fields and the body of each stream. Together, the bodies fit into the initial window."""
    requests = {}
    for stream in range(1, 2 * random.randint(1, 6), 2):
        body = random.choice(
            (b"", SMUGGLED, b"0\r\n\r\n" + SMUGGLED, random.randbytes(random.choice((1, 5, 5000))))
        )
        fields = h2.request_fields(random.choice((b"GET", b"POST", b"PUT", b"LIST")), b"/a?b=%d" % stream)
        fields += random.sample(FIELDS, random.randrange(4))
        if random.random() < 0.5:
            fields.append((b"content-length", b"%d" % len(body)))
        requests[stream] = fields, body
    return requests


def interleaved_frames(requests, random):
    """Returns the frames of the requests in a random valid order. The header `stream` identifies each request."""
    encode = random.choice((h2.header_block, hpack.Encoder().encode))
    frames, queues = [], []

    def send_queued():
        frames.append(random.choice(queues).pop(0))
        queues[:] = filter(None, queues)

    for stream, (fields, body) in requests.items():
        queue, parts = [], fragments(body, random)
        endings = (
            h2.frame(h2.DATA, h2.END_STREAM, stream),
            h2.header_frames(stream, h2.literal(b"injected", b"1")),
        )
        ending = random.choice((b"", b"", *endings))
        for number, part in enumerate(parts, 1):
            flags = h2.END_STREAM if number == len(parts) and not ending else 0
            padded = h2.frame(h2.DATA, flags | h2.PADDED, stream, b"\3" + part + bytes(3))
            queue.append(random.choice((h2.frame(h2.DATA, flags, stream, part), padded)))
        queue += [ending] if ending else []
        queues += [queue] if queue else []
        block = encode([*fields, (b"stream", b"%d" % stream)])
        frame_bytes = min(len(block) // random.randint(1, 3) + 1, h2.MAX_FRAME_BYTES)
        frames.append(h2.header_frames(stream, block, 0 if queue else h2.END_STREAM, frame_bytes))
        while queues and random.random() < 0.6:
            send_queued()
    while queues:
        send_queued()
    return frames


def random_frame(random):
    stream, number = random.choice((0, 1, 1, 2, 3, 5, 99)), random.choice(NUMBERS)
    return random.choice(
        (
            h2.frame(h2.RST_STREAM, 0, stream, number.to_bytes(4)),
            h2.frame(h2.WINDOW_UPDATE, 0, stream, number.to_bytes(4)),
            h2.frame(h2.PRIORITY, 0, stream, number.to_bytes(4) + b"\0"),
            h2.frame(h2.GOAWAY, 0, 0, bytes(4) + number.to_bytes(4)),
            h2.frame(h2.PING, random.randrange(2), 0, bytes(8)),
            h2.frame(h2.SETTINGS, h2.ACK),
            h2.setting(random.randrange(11), number),
            h2.frame(
                random.randrange(18), random.randrange(64), stream, random.randbytes(random.randrange(12))
            ),
        )
    )


class Harness:
    """Acts as the client, and as an instance that echoes each body."""

    def __init__(self, trust):
        self.trust, self.local = trust, None
        self.received, self.problems = [], []
        self.open_count = 0  # the number of open connections to the instance

    async def serve(self, reader, writer):
        data = b""
        self.open_count += 1
        try:
            while part := await reader.read(1 << 20):
                data += part
                with contextlib.suppress(Incomplete):
                    request = (parser := Reader(data)).request()
                    if data := parser.rest:
                        raise Malformed("bytes after the request", data[:200])
                    self.received.append(request)
                    size = len(request.body)
                    if size % 2:
                        rest = b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (
                            size,
                            request.body,
                        )
                    else:
                        rest = b"Content-Length: %d\r\n\r\n%b" % (size, request.body)
                    writer.write(b"HTTP/1.1 200 OK\r\n" + (b"\r\n" if request.start[0] == b"HEAD" else rest))
        except Malformed as error:
            self.problems.append(error)
        finally:
            self.open_count -= 1

    async def converse(self, frames, streams, random, timeout_s=None):
        """Sends the frames on a new connection, and returns the responses when the streams have ended."""
        port = int(self.local.listener.address.rpartition(":")[2])
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=self.trust, server_hostname="localhost"
        )
        responses = h2.Responses(reader)
        try:
            assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
            await send(writer, h2.PREFACE + b"".join(frames), random)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(responses.wait(streams), timeout_s)
        finally:
            writer.transport.abort()
        return responses

    async def settle(self):
        """Waits until only pooled connections are left, and closes them. A leak makes the case time out."""
        proxy = self.local.proxy
        while proxy.connections or proxy.busy_connections or proxy.clients.by_name:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert not any(upstream.in_flight_count for upstream in proxy.upstreams)
        proxy.close()
        while self.open_count:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert not self.problems
        for request in self.received:
            assert request.values(b"x-forwarded-for") == [b"127.0.0.1"]
            assert request.start[1].startswith(b"/") or request.start[1] == b"*"
            assert len(request.values(b"host")) == 1 and not request.values(b"upgrade")
        self.received.clear()


async def valid_streams(harness, random):
    requests = random_requests(random)
    responses = await harness.converse(interleaved_frames(requests, random), requests, random)
    for stream, (_, body) in requests.items():
        assert (responses.statuses.get(stream), responses.bodies[stream]) == (200, body)


async def hostile_fields(harness, random):
    requests = random_requests(random)
    for fields, _ in random.choices(list(requests.values()), k=random.randint(1, 5)):
        index, hostile = random.randrange(len(fields)), random.choice(HOSTILE_FIELDS)
        match random.randrange(4):
            case 0:
                fields.insert(random.choice((index, len(fields))), hostile)
            case 1:
                fields[:] = dict([*fields, hostile]).items()
            case 2 if len(fields) > 1:
                del fields[index]
            case _:
                field, side = list(fields[index]), random.choice((0, 1, 1))
                at = random.randint(0, len(field[side]))
                field[side] = field[side][:at] + random.choice(WORDS) + field[side][at:]
                fields[index] = tuple(field)
    await harness.converse(interleaved_frames(requests, random), requests, random)
    for request in harness.received:
        [stream] = request.values(b"stream")
        fields, body = requests.pop(int(stream))
        assert (request.start[0], request.body) == (dict(fields)[b":method"], body)
        assert int(dict(fields).get(b"content-length", len(body))) == len(body)
        assert not request.values(b"injected")


async def mutated_frames(harness, random):
    requests = random_requests(random)
    frames = interleaved_frames(requests, random)
    for _ in range(random.choice((1, 1, 2, 4))):
        index = random.randrange(len(frames))
        data = bytearray(frames[index])
        at = random.randrange(random.choice((10, len(data) + 1)))  # often within the frame's header
        match random.randrange(6):
            case 0 | 1:
                data[at : at + 1] = random.randbytes(1)
            case 2:
                del data[random.choice((0, at)) :]
            case 3:
                data += random.choice(frames)
            case _:
                data += random_frame(random)
        frames[index] = bytes(data)
    await harness.converse(frames, requests, random, MUTATED_S)


async def run_cases(case, count, folder):
    authority = Authority(folder)
    pair, harness = authority.issue("proxy"), Harness(client_context(authority.cert))
    harness.trust.set_alpn_protocols(["h2"])
    tls = Certificates(str(pair.cert), str(pair.key)).context()
    offer_http2(tls)
    async with local_proxy(harness.serve, tls=tls) as harness.local:
        for number in range(count):
            random = Random(f"{SEED}/{number}")
            try:
                async with asyncio.timeout(CASE_S):
                    await case(harness, random)
                    if number % 4 == 0:
                        await valid_streams(harness, random)
                    await harness.settle()
            except Exception as error:
                error.add_note(f"FUZZ_SEED={SEED}, case {number}")
                raise
    assert asyncio.all_tasks() == {asyncio.current_task()}
    gc.collect()  # A task's unretrieved exception is logged only when the task is freed.


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("case", "count"), [(valid_streams, 20), (hostile_fields, 120), (mutated_frames, 120)]
)
def test_proxy_survives_generated_input(case, count, tmp_path, caplog):
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run_cases(case, scaled(count), tmp_path))
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
