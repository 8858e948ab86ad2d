"""The HTTP/2 client reports every failed request, and repeats only those that the server has not processed."""

import asyncio
import contextlib
import ssl

import ngh2
import pytest

from tests.system.availability.clients import (
    SITE,
    Http1Client,
    Http2Client,
    NoConnection,
    Response,
    StreamReset,
)
from tools.launcher.certificates import Authority
from tools.launcher.ports import free_ports

PAGE = Response(200, "page", "web1")


def respond(connection, stream_id):
    connection.send_response(stream_id, [(b":status", b"200"), (b"x-instance", b"web1")])
    connection.send_data(stream_id, b"page", end_stream=True)


def respond_after_goaway(connection, stream_id):
    connection.send_goaway(last_stream_id=stream_id)
    respond(connection, stream_id)


def exclude_by_goaway(connection, stream_id):
    connection.send_goaway(last_stream_id=stream_id - 2)


def refuse(connection, stream_id):
    connection.reset_stream(stream_id, ngh2.ErrorCode.REFUSED_STREAM)


def reset(connection, stream_id):
    connection.reset_stream(stream_id, ngh2.ErrorCode.INTERNAL_ERROR)


def disconnect(connection, stream_id):
    raise ConnectionAbortedError


@pytest.mark.parametrize(
    ("reaction", "outcome", "received_paths", "connection_count"),
    [
        (respond, PAGE, "/1 /2 /3", 1),
        (respond_after_goaway, PAGE, "/1 /2 /3", 2),
        (exclude_by_goaway, PAGE, "/1 /2 /2 /3", 2),
        (refuse, PAGE, "/1 /2 /2 /3", 1),
        (reset, StreamReset, "/1 /2 /3", 2),
        (disconnect, ConnectionResetError, "/1 /2 /3", 2),
    ],
)
async def test_the_second_of_three_requests(tmp_path, reaction, outcome, received_paths, connection_count):
    authority, tls = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pair = authority.issue("site", hosts=[SITE])
    tls.load_cert_chain(pair.cert, pair.key)
    tls.set_alpn_protocols(["h2"])
    paths, handlers = [], []

    async def serve(reader, writer):
        handlers.append(asyncio.current_task())
        connection = ngh2.Connection(ngh2.Role.SERVER)
        connection.initiate_connection()
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                connection.receive_data(data)
                for event in connection.events():
                    if isinstance(event, ngh2.RequestReceived):
                        paths.append(dict(event.headers)[b":path"].decode())
                        (reaction if len(paths) == 2 else respond)(connection, event.stream_id)
                writer.write(connection.data_to_send())

    async with await asyncio.start_server(serve, "127.0.0.1", ssl=tls) as server:
        address, outcomes = f"127.0.0.1:{server.sockets[0].getsockname()[1]}", []
        async with contextlib.aclosing(Http2Client(authority.cert)) as client:
            for path in ("/1", "/2", "/3"):
                try:
                    outcomes.append(await client.request(address, "POST", path, b"order"))
                except OSError as error:
                    outcomes.append(type(error))
        await asyncio.gather(*handlers)
    assert outcomes == [PAGE, outcome, PAGE]
    assert (paths, len(handlers)) == (received_paths.split(), connection_count)


@pytest.mark.parametrize("new_client", [Http1Client, Http2Client])
async def test_a_closed_port_differs_from_a_cut_request(tmp_path, new_client):
    async with contextlib.aclosing(new_client(Authority(tmp_path).cert)) as client:
        with pytest.raises(NoConnection):
            await client.request(f"127.0.0.1:{free_ports(1)[0]}", "GET", "/", None)
