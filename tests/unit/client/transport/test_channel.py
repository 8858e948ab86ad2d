"""The client's channels and RPCs, tested over real sockets against servers that misbehave.

The functions that take a `peer` are server scripts (see server.py). An error is `definite` if the request is known to
have had no effect.
"""

import asyncio
import contextlib
import socket
import time
from typing import Any, cast

import pytest
import uvloop

from kvstore.client import Client
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.errors import (
    ClientClosed,
    ClientError,
    ConnectionLost,
    NoLeader,
    NotProposed,
    OutcomeUnknown,
    RequestTimeout,
    Unreachable,
    from_status,
    repeatable,
)
from kvstore.client.range_stream import stream_range
from kvstore.client.rpc.methods import LEASE_KEEP_ALIVE, PUT, RANGE
from kvstore.client.rpc.settings import Settings
from kvstore.client.transport.channel import Channel
from kvstore.client.transport.connection import Connection
from kvstore.client.transport.dial import DialFailed, first_of
from kvstore.client.transport.heads import _rounded
from kvstore.errors import NoDataYet
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire import frames as h2
from kvstore.transport.wire.frames import frame
from tests.support.tcp_server import tcp_server
from tests.unit.client.server import Peer, answering, answers, drop_packets, serving
from tests.unit.client.wire import REQUEST, Recorder, setting
from tests.unit.wire.fake_loop import FakeTransport
from tests.unit.wire.peer import framed
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until


def client_of(endpoint, **options):
    return Client(
        endpoint, **{"wait_for_endpoints": False, "timeout_s": 10.0, "dial_timeout_s": 10.0, **options}
    )


async def silent(peer):
    await peer.greet()
    await peer.until_gone()


# Connecting


async def test_connection_refused_is_reported():
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    async with client_of(endpoint) as client:
        for call in (client.put("a", "1"), client.get("a"), client.lease_keep_alive_once(1), client.status()):
            with pytest.raises(Unreachable) as raised:
                await call
            assert raised.value.reasons == {endpoint: "Connection refused"}
            assert raised.value.definite


async def hangs_up(peer):
    await peer.reader.readexactly(1)


async def speaks_http1(peer):
    await peer.reader.readexactly(1)
    peer.say(b"HTTP/1.1 400 Bad Request\r\n\r\n")


async def speaks_garbage(peer):
    await peer.reader.readexactly(1)
    peer.say(b"SSH-2.0-OpenSSH_9.2\r\n")
    await peer.until_gone()


async def shuts_down(peer):
    await peer.greet()
    peer.goaway(0, h2.NO_ERROR, b"shutting down")
    await peer.until_gone()


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (shuts_down, "the server ended the connection: shutting down"),
        (hangs_up, "the server closed the connection"),
        (speaks_http1, "the server speaks HTTP/1, not gRPC"),
        (speaks_garbage, "the server violated HTTP/2: its first bytes are not HTTP/2"),
    ],
)
async def test_unusable_server_is_reported_with_the_reason(script, reason):
    async with serving(script) as server, client_of(server.endpoint) as client:
        with pytest.raises(Unreachable) as raised:
            await client.put("a", "1")
        # If the server closes the socket with our bytes unread, its kernel may reset the connection instead.
        assert raised.value.reasons[server.endpoint] in (reason, "Connection reset by peer")
        assert not raised.value.by_tls


async def test_a_name_that_has_no_address():
    async with client_of("nobody.invalid:2379") as client:
        with pytest.raises(Unreachable, match=r"no address for 'nobody.invalid'"):
            await client.get("a")


async def test_names_ipv6_and_unix_sockets(tmp_path):
    async with (
        serving(answers) as server,
        client_of(server.endpoint.replace("127.0.0.1", "localhost")) as client,
    ):
        await client.put("a", "1")
    async with serving(answers, path=str(tmp_path / "s")) as server, client_of(server.endpoint) as client:
        await client.put("a", "1")
    async with client_of(f"unix://{tmp_path}/none") as client:
        with pytest.raises(Unreachable, match="No such file or directory"):
            await client.put("a", "1")
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        async with serving(answers, host="::1") as server, client_of(server.endpoint) as client:
            await client.put("a", "1")


async def test_silent_address_does_not_delay_the_next():
    with contextlib.ExitStack() as stack:
        blackhole, listener = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        drop_packets(blackhole)
        closed_address = ("127.0.0.1", free_ports(1)[0])
        addresses = [
            (socket.AF_INET, address)
            for address in (closed_address, blackhole.getsockname(), listener.getsockname())
        ]
        connected = stack.enter_context(await first_of(addresses))
        assert connected.getpeername() == listener.getsockname()
        with pytest.raises(DialFailed, match="Connection refused"):
            await first_of([addresses[0], addresses[0]])
        with pytest.raises(DialFailed, match="no address"):
            await first_of([])


async def test_silent_endpoint_does_not_delay_the_next():
    async def call(request):
        endpoints = f"127.0.0.1:{blackhole.getsockname()[1]},{server.endpoint}"
        async with client_of(endpoints, timeout_s=600, dial_timeout_s=600, shuffle=False) as client:
            await request(client)

    async with serving(answers) as server:
        with socket.create_server(("127.0.0.1", 0)) as blackhole:
            drop_packets(blackhole)
            calls = [
                lambda client: client.get("a"),
                lambda client: client.put("a", "b"),
                lambda client: client.watch("a").created(),
                lambda client: client.lease_keep_alive_once(1),
                lambda client: stream_range(client.caller, pb.RangeRequest(key=b"a")),
            ]
            await asyncio.gather(*map(call, calls))


async def test_endpoints_that_all_fail():
    """A server gets no request before it has sent its settings."""
    received = []

    async def listen(peer):
        while data := await peer.reader.read(1 << 16):
            received.append(data)

    closed_address = f"127.0.0.1:{free_ports(1)[0]}"
    async with serving(listen) as server:
        silent = server.endpoint
        async with client_of(f"{silent},{closed_address}", dial_timeout_s=0.5, shuffle=False) as client:
            with pytest.raises(Unreachable) as raised:
                await client.put("a", "b")
    reasons = {silent: f"no connection to {silent} within 0.5 s", closed_address: "Connection refused"}
    assert (raised.value.reasons, raised.value.definite) == (reasons, True)
    assert b"KV/Put" not in b"".join(received)


async def test_a_failed_connection_is_not_retried_immediately():
    [endpoint] = parse_endpoints(f"127.0.0.1:{free_ports(1)[0]}")
    channel = Channel(endpoint, None, Settings())
    for _ in range(3):
        with pytest.raises(Unreachable, match="Connection refused"):
            await channel.connect(5.0)
    assert channel._backoff.failures == 1, "the second and third attempts reuse the first failure"
    port = int(endpoint.target.rpartition(":")[2])
    async with tcp_server(lambda reader, writer: answers(Peer(reader, writer)), port=port):
        channel._backoff_until = 0.0
        await channel.connect(5.0)
        assert channel._backoff.failures == 0
        await channel.close()
    with pytest.raises(ClientClosed):
        await channel.connect(5.0)


async def test_closing_while_connecting():
    accepted = asyncio.Event()

    async def accepts(peer):
        accepted.set()
        await peer.until_gone()

    async with serving(accepts) as server:
        client = client_of(server.endpoint)
        put_task = asyncio.ensure_future(client.put("a", "1"))
        await accepted.wait()
        await client.close()
        with pytest.raises(ClientClosed):
            await put_task


# Calls that fail


async def truncates_response(peer):
    await peer.greet()
    stream, _, _ = await peer.request()
    peer.head(stream)
    peer.say(frame(h2.DATA, 0, stream, framed(b"half of it"))[:-4])


async def pushes(peer):
    await peer.greet()
    await peer.request()
    peer.send(h2.PUSH_PROMISE, 0, 1, bytes(8))
    assert (await peer.next(h2.GOAWAY)).payload[4:8] == h2.U32.pack(h2.PROTOCOL_ERROR)


sends_invalid_protobuf = answering(lambda peer, stream, *_: peer.answer(stream, b"\xff\xff\xff"))
sends_no_message = answering(lambda peer, stream, *_: (peer.head(stream), peer.end(stream)))


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (truncates_response, "the server closed the connection"),
        (pushes, "the server violated HTTP/2: PUSH_PROMISE although push is disabled"),
        (sends_invalid_protobuf, "cannot decode the response"),
        (sends_no_message, "exactly one message"),
    ],
)
async def test_write_without_a_valid_response_has_an_unknown_outcome(script, reason):
    async with serving(script) as server, client_of(server.endpoint) as client:
        with pytest.raises(OutcomeUnknown, match=reason):
            await client.put("a", "1")


async def test_malformed_response_is_an_error():
    async with serving(sends_invalid_protobuf) as server, client_of(server.endpoint) as client:
        with pytest.raises(ClientError, match="cannot decode the response"):
            await client.get("a")


async def test_refused_call_is_retried_once_and_then_fails_with_a_definite_error():
    attempts = 0

    @answering
    def refuses(peer, stream, *_):
        nonlocal attempts
        attempts += 1
        if attempts == 2:
            peer.answer(stream)
        else:
            peer.send(h2.RST_STREAM, 0, stream, h2.U32.pack(h2.REFUSED_STREAM))

    async with serving(refuses) as server, client_of(server.endpoint) as client:
        await client.put("a", "1")
        assert attempts == 2
        with pytest.raises(NotProposed, match="REFUSED_STREAM") as raised:
            await client.caller.at(client.caller.choice.pinned, RANGE, pb.RangeRequest(key=b"a"), write=True)
        assert raised.value.definite
        assert attempts == 4


async def test_goaway_during_calls():
    """The call at or below GOAWAY's last stream ID finishes on the old connection. The write above that ID was not
    processed, so it is retried on a new connection, which later calls use too."""
    first_done = asyncio.Event()

    async def leaves(peer):
        await peer.greet()
        first, _, _ = await peer.request()
        await peer.request()
        # Like grpc-go, announce the shutdown first, and then name the last processed stream.
        peer.goaway(h2.WINDOW_MAX)
        peer.goaway(first, h2.NO_ERROR, b"max_age")
        await first_done.wait()
        peer.answer(first, pb.PutResponse(header=pb.ResponseHeader(revision=7)).SerializeToString())
        await peer.until_gone()

    async with serving(leaves, answers) as server, client_of(server.endpoint) as client:
        processed_put = asyncio.ensure_future(client.put("a", "1"))
        unprocessed_put = asyncio.ensure_future(client.put("b", "1"))
        assert (await unprocessed_put).header.revision == 5
        assert server.connections == 2
        await client.put("c", "1")
        assert not processed_put.done()
        first_done.set()
        assert (await processed_put).header.revision == 7
        assert server.connections == 2


async def test_too_many_pings_doubles_the_interval():
    async def complains(peer):
        await peer.greet()
        await peer.request()
        peer.goaway(1, h2.ENHANCE_YOUR_CALM, b"too_many_pings")

    async with serving(complains, answers) as server, client_of(server.endpoint, keepalive_s=9.0) as client:
        with pytest.raises(OutcomeUnknown, match="the server ended the connection: too_many_pings"):
            await client.put("a", "1")
        [channel] = client.caller._channels.values()
        assert channel._keepalive_s == 18.0


# Deadlines, cancelling, keepalive, closing


async def test_a_write_is_not_sent_after_its_deadline():
    received = []

    @answering
    def listens(peer, stream, _, data):
        received.append(data)
        peer.answer(stream)

    async with serving(listens) as server, client_of(server.endpoint) as client:
        put = pb.PutRequest(key=b"a")
        await client.caller.write(PUT, put)
        for timeout_s in (0.0, -1.0):
            with pytest.raises(Unreachable, match="no time is left") as raised:
                await client.caller.write(PUT, put, timeout_s=timeout_s)
            assert raised.value.definite
        await client.caller.write(PUT, put)
    assert len(received) == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_write", [False, True])
async def test_retry_that_starts_after_the_deadline_keeps_the_servers_error(is_write):
    loop = asyncio.get_running_loop()

    @answering
    def has_no_leader(peer, stream, *_):
        peer.refuse(stream, 14, "no leader")

    @contextlib.contextmanager
    def stalls_after_the_attempt(call):
        try:
            yield
        finally:  # as on a busy host, the pause before the retry ends after the deadline
            loop.call_soon(time.sleep, 1.0)

    async with (
        serving(has_no_leader) as server,
        client_of(server.endpoint, interceptors=[stalls_after_the_attempt], timeout_s=1.0) as client,
    ):
        with pytest.raises(NoLeader):
            await (client.put("a", "1") if is_write else client.get("a"))


@pytest.mark.parametrize(
    ("left_s", "milliseconds"),
    [(5.0, 5000), (4.99, 5000), (1.01, 1100), (1.0, 1000), (0.0101, 11), (1e-9, 1)],
)
def test_sent_timeout_is_not_shorter_than_the_remaining_time(left_s, milliseconds):
    assert _rounded(left_s) == milliseconds


async def test_a_cancelled_call_is_reset():
    request_received = asyncio.Event()

    async def waits(peer):
        await peer.greet()
        await peer.request()
        request_received.set()
        assert (await peer.next(h2.RST_STREAM)).payload == h2.U32.pack(h2.CANCEL)
        stream, _, _ = await peer.request()
        peer.answer(stream)
        await peer.until_gone()

    # An expired deadline also resets the stream, so the timeout is long.
    async with serving(waits) as server, client_of(server.endpoint, timeout_s=600.0) as client:
        put_task = asyncio.ensure_future(client.put("a", "1"))
        await request_received.wait()
        put_task.cancel()
        await asyncio.wait((put_task,))
        await client.put("a", "1")
        assert server.connections == 1


async def test_closing_the_client_ends_its_calls():
    requests_received = asyncio.Event()

    async def listens(peer):
        await peer.greet()
        await peer.request()
        await peer.request()
        requests_received.set()
        await peer.until_gone()

    async with serving(listens) as server:
        client = client_of(server.endpoint)
        write_task, read_task = (
            asyncio.ensure_future(client.put("a", "1")),
            asyncio.ensure_future(client.get("a")),
        )
        await requests_received.wait()
        await client.close()
        with pytest.raises(OutcomeUnknown, match="the client was closed"):
            await write_task
        with pytest.raises(ClientClosed, match="the client was closed"):
            await read_task
        with pytest.raises(ClientClosed, match="the client is closed"):
            await client.get("a")


async def test_connection_without_ping_response_is_closed():
    options = {"keepalive_s": 0.02, "keepalive_timeout_s": 0.02}
    async with serving(silent) as server, client_of(server.endpoint, **options) as client:
        with pytest.raises(OutcomeUnknown, match=r"no response to a keepalive ping within 0\.02 s"):
            await client.put("a", "1")


async def run_loop_iterations():
    for _ in range(4):
        await asyncio.sleep(0)


async def test_small_calls_need_few_writes():
    connection = Connection(1 << 20, 10.0, 5.0, lambda _: None)
    transport = FakeTransport(asyncio.get_running_loop(), connection)
    connection.data_received(frame(h2.SETTINGS, 0, 0))
    await run_loop_iterations()
    transport.writes.clear()
    for text in (b"first", b"second", b"third"):
        connection.open(REQUEST, Recorder(), message=text, ends=True)
    [first] = transport.writes
    assert first.endswith(framed(b"first"))
    await run_loop_iterations()
    assert len(transport.writes) == 2
    assert framed(b"second") in transport.writes[1]
    assert framed(b"third") in transport.writes[1]
    transport.writes.clear()
    call = connection.open(REQUEST, Recorder(), holds=True)
    assert transport.writes == [], "the headers of a stream wait for its first message"
    connection.send(call, b"hello")
    assert len(transport.writes) == 1
    connection.abort("over")


# Streams


async def echoes_keepalives(peer):
    """Responds to each keepalive request with its lease ID. The ID 99 ends the stream instead."""
    await peer.greet(setting(h2.INITIAL_WINDOW_SIZE, 1000))
    while True:
        received = await peer.next(h2.HEADERS, h2.DATA)
        if received.kind == h2.HEADERS:
            peer.head(received.stream)
            continue
        lease_id = pb.LeaseKeepAliveRequest.FromString(received.payload[5:]).ID
        if lease_id == 99:
            peer.end(received.stream)
        else:
            peer.message(received.stream, pb.LeaseKeepAliveResponse(ID=lease_id).SerializeToString())


async def open_keepalive_stream(client):
    [endpoint] = client.caller.choice.endpoints
    await client.caller.connect(endpoint, 5.0)
    return client.caller.open_stream(endpoint, LEASE_KEEP_ALIVE)


async def test_cancelled_read_loses_no_message():
    async with serving(echoes_keepalives) as server, client_of(server.endpoint) as client:
        stream = await open_keepalive_stream(client)
        with pytest.raises(RequestTimeout, match=r"no response from .* within 0\.01 s"):
            await stream.read(0.01)
        read_task = asyncio.ensure_future(stream.read(None))
        await asyncio.sleep(0)
        read_task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await read_task
        for lease_id in (5, 6):
            await stream.write(pb.LeaseKeepAliveRequest(ID=lease_id))
        assert [(await stream.read(5.0)).ID for _ in range(2)] == [5, 6]
        await stream.write(pb.LeaseKeepAliveRequest(ID=7))
        assert await stream.wait(5.0)
        await stream.write(pb.LeaseKeepAliveRequest(ID=99))
        assert (await stream.read(5.0)).ID == 7, "messages are delivered before the end of the stream"
        assert await stream.next(5.0) is None
        for operation in (stream.read(None), stream.write(pb.LeaseKeepAliveRequest())):
            with pytest.raises(ConnectionLost, match="the server ended the stream"):
                await operation


async def test_a_write_waits_for_the_servers_window():
    may_open_window = asyncio.Event()

    async def has_small_window(peer):
        await peer.greet(setting(h2.INITIAL_WINDOW_SIZE, 3))
        await peer.next(h2.DATA)
        await may_open_window.wait()
        peer.say(frame(h2.WINDOW_UPDATE, 0, 1, h2.U32.pack(1000)))
        await peer.until_gone()

    async with serving(has_small_window, silent) as server, client_of(server.endpoint) as client:
        stream = await open_keepalive_stream(client)
        write_task = asyncio.ensure_future(stream.write(pb.LeaseKeepAliveRequest(ID=5)))
        await asyncio.sleep(0)
        assert not write_task.done()
        may_open_window.set()
        await write_task


def test_selected_tests_pass_on_uvloop(tmp_path):
    async def run():
        await test_connection_refused_is_reported()
        await test_names_ipv6_and_unix_sockets(tmp_path)
        await test_write_without_a_valid_response_has_an_unknown_outcome(truncates_response, "closed")
        await test_goaway_during_calls()
        await test_cancelled_read_loses_no_message()
        await test_closing_the_client_ends_its_calls()
        await test_closing_while_connecting()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run())


def test_stream_of_a_closed_loop_is_dropped_silently():
    streams = []

    async def run():
        async with serving(echoes_keepalives) as server, client_of(server.endpoint) as client:
            streams.append(await open_keepalive_stream(client))

    asyncio.run(run())
    cast(Any, streams.pop()).cancel()


def test_a_write_that_a_new_member_rejects_is_sent_to_another_member():
    error = from_status(NoDataYet.status, NoDataYet.text, write=True)
    assert isinstance(error, NotProposed) and repeatable(error, write=True)


async def test_a_handshake_continues_after_its_timeout():
    """A member with a queue of handshakes serves no client that keeps starting again."""

    async def answers_late(peer):
        await asyncio.sleep(0.5)
        await answers(peer)

    async with (
        serving(answers_late) as running,
        Client(running.endpoint, dial_timeout_s=0.2, timeout_s=20) as client,
    ):
        assert (await client.get("a")).revision == 5
        await until(lambda: running.open_connections == 1, "the newer attempts to end")


async def test_a_hung_handshake_does_not_delay_the_next_attempts():
    """A load balancer accepts connections for a hung member, and may send the next one to another member."""
    open_counts = []

    async def hangs(peer):
        open_counts.append(running.open_connections)
        await peer.reader.read()

    async with (
        serving(hangs, hangs, hangs, answers) as running,
        Client(running.endpoint, dial_timeout_s=0.4, timeout_s=20) as client,
    ):
        assert (await client.get("a")).revision == 5
        await until(lambda: running.open_connections == 1, "the hung attempt to end")
    assert open_counts == [1, 2, 2]
