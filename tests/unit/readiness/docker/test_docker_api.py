"""Both transports to a Docker engine read the same responses, however these are framed and split."""

import asyncio
import contextlib
import subprocess
import sys
import tempfile

import pytest

from kvstore.services.readiness.docker.api import EngineError, connect

OK = b"HTTP/1.1 200 OK\r\nConnection: close\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


@pytest.fixture(params=["unix", "tcp"])
async def api_for(request):
    """Yields a function that returns an API whose engine sends the given response, a few bytes at a time."""

    async def start(response):
        async def respond(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                for offset in range(0, len(response), 7):
                    writer.write(response[offset : offset + 7])
                    await writer.drain()
                    await asyncio.sleep(0)

        if request.param == "unix":
            path = f"{stack.enter_context(tempfile.TemporaryDirectory())}/s"
            server, url = await asyncio.start_unix_server(respond, path), f"unix://{path}"
        else:
            server = await asyncio.start_server(respond, "127.0.0.1", 0)
            url = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await stack.enter_async_context(server)
        return await stack.enter_async_context(connect(url))

    async with contextlib.AsyncExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    "response",
    [
        OK + b'Content-Length: 8\r\n\r\n{"a": 1}',
        CHUNKED + b'3\r\n{"a\r\n5\r\n": 1}\r\n0\r\n\r\n',
        b'HTTP/1.0 200 OK\r\n\r\n{"a": 1}',
    ],
)
async def test_a_document_is_read_completely(api_for, response):
    assert await (await api_for(response)).get("/info") == {"a": 1}


@pytest.mark.parametrize(
    "response", [b"", b"SSH-2.0\r\n\r\n", OK + b"Content-Length: 9\r\n\r\n12", CHUNKED + b"1\r\n1\r\n"]
)
async def test_an_incomplete_response_is_an_error(api_for, response):
    with pytest.raises(OSError, match=r"."):
        await (await api_for(response)).get("/info")


@pytest.mark.parametrize("body", [b'{"message": "denied"}', b"denied\n"])
async def test_an_error_has_the_status_and_message_of_the_engine(api_for, body):
    api = await api_for(b"HTTP/1.1 403 Forbidden\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    with pytest.raises(EngineError, match=r"^denied$") as raised:
        await api.get("/info")
    assert raised.value.status == 403


async def test_events_are_delivered_whatever_the_chunks(api_for):
    events, api = [], await api_for(CHUNKED + b'9\r\n{"n":1}\n{\r\nf\r\n"n":2}\n{"n":3}\n\r\n0\r\n\r\n')
    await api.stream("/events", events.append, since="1")
    assert events == [{"n": 1}, {"n": 2}, {"n": 3}]


def test_the_announcer_of_a_local_engine_does_not_import_aiohttp():
    code = "import sys, kvstore.services.readiness.docker.announcer; sys.exit('aiohttp' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
