"""kvctl's first attempt at a request, on a blocking connection. The client takes over after a failure, unless the
request may have taken effect, and the command behaves as if the client had made every attempt."""

import asyncio
import socket
import ssl
import threading
from unittest import mock

import pytest

from kvstore.cli import direct, run
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import Settings
from kvstore.client.errors import Unreachable
from kvstore.client.rpc.caller import Caller
from kvstore.client.rpc.methods import AUTHENTICATE, PUT, RANGE
from kvstore.client.transport.replies import USUAL_BLOCKS, HeadReader
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.rpc import Status
from kvstore.transport.wire import frames as h2
from tests.support.programs import run_kvctl
from tests.unit.client.server import Peer, answering, answers, serving
from tools.launcher.certificates import Authority

UNKNOWN = "it is unknown whether this took effect"


async def ask(*endpoints, write, **settings):
    """Returns the revision of the response, or the message of the command's failure."""
    method, request = (PUT, pb.PutRequest(key=b"k")) if write else (RANGE, pb.RangeRequest(key=b"k"))
    try:
        response = await asyncio.to_thread(
            run.ask, Settings(endpoints, **settings), method, request, write=write
        )
    except CommandFailed as failure:
        return failure.message
    return response.header.revision


@pytest.fixture
def without_client():
    with mock.patch.object(run, "with_client", side_effect=AssertionError("the client was needed")):
        yield


def recording(requests, respond=None):
    """Returns a script that appends the path and the token of each request to `requests`. `respond` may handle a
    request, and returns true if it has."""

    @answering
    def script(peer, stream, fields, data):
        requests.append((fields[":path"], fields.get("token")))
        if respond is not None and respond(peer, stream, fields):
            return
        if fields[":path"] == AUTHENTICATE.path:
            peer.answer(stream, pb.AuthenticateResponse(token=f"t{len(requests)}").SerializeToString())
        else:
            peer.answer(stream, pb.PutResponse(header={"revision": 5}).SerializeToString())

    return script


def sends(*frame):
    async def script(peer):
        await peer.greet()
        await peer.request()
        if frame:
            peer.send(*frame)

    return script


def responds(*messages):
    @answering
    def script(peer, stream, fields, data):
        peer.head(stream)
        for message in messages:
            peer.message(stream, message)
        peer.end(stream)

    return script


def rejects(status, text):
    return answering(lambda peer, stream, *_: peer.refuse(stream, status, text))


async def hangs(peer):
    await peer.greet()
    await peer.until_gone()


MAY_HAVE_EFFECT = {
    "closed": sends(),
    "reset": sends(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.INTERNAL_ERROR)),
    "without headers": sends(h2.DATA, h2.END_STREAM, 1),
    "invalid HTTP/2": sends(h2.PUSH_PROMISE, 0, 1),
    "malformed": responds(b"\xff"),
    "no message": responds(),
    "two messages": responds(b"", b""),
    "timed out at the server": rejects(Status.UNAVAILABLE, "request timed out"),
    "silent": hangs,
}
NO_EFFECT = {
    "refused": sends(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.REFUSED_STREAM)),
    "GOAWAY before the stream": sends(h2.GOAWAY, 0, 0, bytes(8)),
    "no leader": rejects(Status.UNAVAILABLE, "no leader"),
}


@pytest.mark.parametrize("failure", MAY_HAVE_EFFECT)
async def test_a_write_that_may_have_taken_effect_is_not_repeated(failure):
    timeout_s = 0.3 if failure == "silent" else 5.0
    async with serving(MAY_HAVE_EFFECT[failure]) as first, serving(answers) as second:
        message = await ask(first.endpoint, second.endpoint, write=True, command_timeout_s=timeout_s)
        assert UNKNOWN in message and (first.connections, second.connections) == (1, 0)
        with mock.patch.object(run, "Direct", side_effect=direct.NeedsClient):
            assert await ask(first.endpoint, write=True, command_timeout_s=timeout_s) == message


@pytest.mark.parametrize("failure", NO_EFFECT)
async def test_a_write_that_had_no_effect_is_sent_to_the_next_endpoint(failure):
    requests = []
    async with serving(NO_EFFECT[failure]) as first, serving(recording(requests)) as second:
        assert await ask(first.endpoint, second.endpoint, write=True) == 5
        assert (first.connections, requests) == (1, [(PUT.path, None)])


@pytest.mark.parametrize("failure", ["closed", "reset"])
async def test_a_read_is_repeated_at_the_next_endpoint_within_the_timeout(failure):
    async with serving(MAY_HAVE_EFFECT[failure]) as first, serving(answers) as second:
        assert await ask(first.endpoint, second.endpoint, write=False, command_timeout_s=3.0) == 5
        assert first.connections == 1


@pytest.mark.slow
async def test_with_a_login_a_silent_endpoint_leaves_time_for_the_next():
    async with serving(hangs) as first, serving(recording([])) as second:
        assert await ask(first.endpoint, second.endpoint, write=False, command_timeout_s=3.0, user="u:p") == 5


@pytest.mark.slow
async def test_a_plaintext_read_may_use_all_its_time_at_one_endpoint():
    async def responds_late(peer):
        await peer.greet()
        stream, _, _ = await peer.request()
        await asyncio.sleep(2.5)
        peer.answer(stream, pb.RangeResponse(header={"revision": 7}).SerializeToString())

    async with serving(responds_late) as first, serving(answers) as second:
        assert await ask(first.endpoint, second.endpoint, write=False, command_timeout_s=4.5) == 7


async def test_a_read_waits_for_a_member_that_restarts(monkeypatch):
    read, reach = mock.AsyncMock(), mock.AsyncMock()
    read.side_effect = [Unreachable("Connection refused"), pb.RangeResponse(header={"revision": 7})]
    monkeypatch.setattr(Caller, "read", read)
    monkeypatch.setattr(Caller, "reach", reach)
    async with serving(MAY_HAVE_EFFECT["closed"]) as server:
        assert await ask(server.endpoint, write=False) == 7
    reach.assert_awaited_once()


async def test_a_read_that_has_used_all_its_time_is_not_repeated():
    async with serving(hangs) as server:
        message = await ask(server.endpoint, write=False, command_timeout_s=0.3)
        assert (message, server.connections) == (
            "no response within 0.3 s (Deadline Exceeded); see --command-timeout",
            1,
        )


async def test_an_unanswered_ping_ends_the_wait():
    async with serving(hangs) as server:
        with mock.patch.object(Settings, "keepalive", (0.01, 0.02)):
            message = await ask(server.endpoint, write=True, command_timeout_s=600.0)
    assert message.startswith(f"no response to a keepalive ping within 0.02 s: {UNKNOWN}")


async def test_the_request_has_the_clients_headers(without_client):
    async def script(peer):
        await peer.greet()
        stream, fields, _ = await peer.request()
        assert (fields[":path"], fields["hasleader"], fields["token"]) == (RANGE.path, "true", "jwt")
        assert fields["grpc-timeout"] == "99999999S", "gRPC allows at most eight digits"
        peer.answer(stream, pb.RangeResponse(header={"revision": 3}).SerializeToString())

    async with serving(script) as server:
        assert await ask(server.endpoint, write=False, command_timeout_s=1e11, auth_jwt_token="jwt") == 3


async def test_a_silent_endpoint_and_a_slow_name_server_are_skipped(without_client):
    has_ended, getaddrinfo = threading.Event(), socket.getaddrinfo

    def look_up(host, *arguments, flags=0, **named):
        if host == b"slow.test" and not flags:
            has_ended.wait()
        return getaddrinfo(host, *arguments, flags=socket.AI_NUMERICHOST, **named)

    async with serving(Peer.until_gone) as silent, serving(answers) as healthy:
        with mock.patch.object(socket, "getaddrinfo", look_up):
            revision = await ask("slow.test:1", silent.endpoint, healthy.endpoint, write=True)
        has_ended.set()
        assert (revision, silent.connections, healthy.connections) == (5, 1, 1)


async def test_a_login_precedes_the_request(without_client):
    requests = []
    async with serving(recording(requests)) as server:
        assert await ask(server.endpoint, write=True, user="a:b") == 5
    assert requests == [(AUTHENTICATE.path, None), (PUT.path, "t1")]


async def test_a_rejected_token_is_replaced():
    def reject_first_token(peer, stream, fields):
        if is_first := fields.get("token") == "t1":
            peer.refuse(stream, Status.UNAUTHENTICATED, "invalid auth token")
        return is_first

    requests = []
    async with serving(recording(requests, reject_first_token)) as server:
        assert await ask(server.endpoint, write=True, user="a:b") == 5
    assert [token for path, token in requests if path == PUT.path] == ["t1", "t3"]


@pytest.fixture
def tls(tmp_path):
    """Returns a server's SSL context, and the settings of a client whose certificate expires soon."""
    authority = Authority(tmp_path)
    server, client = authority.issue("server"), authority.issue("client", cn="alice")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(server.cert, server.key)
    context.set_alpn_protocols(["h2"])
    return context, {"cacert": str(authority.cert), "cert": str(client.cert), "key": str(client.key)}


async def test_a_user_with_a_certificate_sends_a_placeholder_while_authentication_is_off(tls, without_client):
    def disabled(peer, stream, fields):
        if is_login := fields[":path"] == AUTHENTICATE.path:
            peer.refuse(stream, Status.FAILED_PRECONDITION, "authentication is not enabled")
        return is_login

    requests, (context, files) = [], tls
    async with serving(recording(requests, disabled), context=context) as server:
        assert await ask(server.endpoint, write=True, user="a:b", **files) == 5
    assert requests[-1] == (PUT.path, "none")


@pytest.mark.parametrize("first", [answers, NO_EFFECT["refused"]], ids=["direct", "retried"])
async def test_an_expiring_certificate_is_reported_once(tls, first, caplog):
    context, files = tls
    async with serving(first, answers, context=context) as server:
        assert await ask(server.endpoint, write=True, **files) == 5
    assert caplog.text.count('the client certificate of "alice"') == 1


async def test_a_server_with_an_unknown_certificate_gets_no_request(tls, tmp_path):
    requests, (context, _) = [], tls
    async with serving(recording(requests), context=context) as server:
        message = await ask(server.endpoint, write=True, cacert=str(Authority(tmp_path, "other").cert))
    assert "the server's certificate is not accepted" in message and not requests


@pytest.mark.parametrize("block", USUAL_BLOCKS, ids=bytes.hex)
def test_the_usual_header_blocks_mean_what_hpack_decodes(block):
    assert HeadReader()._decode(block) == USUAL_BLOCKS[block]


async def test_the_status_of_a_silent_endpoint_is_requested_once():
    async with serving(hangs) as server:
        words = ["endpoint", "status", f"--endpoints={server.endpoint}", "--command-timeout=300ms"]
        status, out, err = await asyncio.to_thread(run_kvctl, words)
    assert (status, out, server.connections) == (1, b"", 1) and err.endswith(b"(no response within 0.3 s)\n")
