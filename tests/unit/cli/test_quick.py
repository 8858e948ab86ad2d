"""kvctl's fast path, which makes common calls without click or an event loop. A call that does not succeed
immediately falls back to the full client, unless it may have taken effect. tests/compat/conformance/test_etcdctl.py
tests the output."""

import asyncio

import pytest

from kvstore.cli import run
from kvstore.cli.fastpath import commands as quick
from kvstore.cli.options import Settings
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.errors import OutcomeUnknown
from kvstore.client.rpc.methods import PUT, RANGE
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.transport.wire import frames as h2
from tests.unit.client.server import Peer, answers, serving


async def ask(endpoint, write, timeout_s=5.0):
    method, request = (PUT, pb.PutRequest(key=b"k")) if write else (RANGE, pb.RangeRequest(key=b"k"))
    [parsed] = parse_endpoints(endpoint)
    settings = Settings(command_timeout_s=timeout_s)
    return await asyncio.to_thread(run._one_call, settings, parsed, method, request, write=write, leader=True)


async def test_a_response_is_returned():
    async def answers(peer):
        await peer.greet()
        stream, fields, _ = await peer.request()
        assert fields[":path"] == "/etcdserverpb.KV/Range" and fields["hasleader"] == "true"
        assert fields["grpc-timeout"] == "99999999m", "gRPC allows at most eight digits"
        peer.answer(stream, pb.RangeResponse(count=3).SerializeToString())

    async with serving(answers) as server:
        assert (await ask(server.endpoint, write=False, timeout_s=200_000.0)).count == 3


@pytest.mark.parametrize(("data", "text"), [(b"\xff", "cannot be read"), (None, "no message")])
async def test_a_write_without_a_readable_response_has_an_unknown_outcome(data, text):
    async def responds_badly(peer):
        await peer.greet()
        stream, _, _ = await peer.request()
        peer.head(stream)
        if data:
            peer.message(stream, data)
        peer.end(stream)

    async with serving(responds_badly) as server:
        with pytest.raises(OutcomeUnknown, match=text):
            await ask(server.endpoint, write=True)


async def test_a_silent_endpoint_is_skipped():
    async with serving(Peer.until_gone) as silent_server, serving(answers) as healthy_server:
        settings = Settings(endpoints=(silent_server.endpoint, healthy_server.endpoint))
        await asyncio.to_thread(run.ask, settings, PUT, pb.PutRequest(key=b"k"))
        assert (silent_server.connections, healthy_server.connections) == (1, 1), (
            "no fallback to the full client"
        )


def run_quick(server, words):
    return asyncio.to_thread(quick.run, [*words.split(), f"--endpoints={server.endpoint}"], {})


LEFT_TO_CLICK = (
    ", get, get a b, get -- a, get a -w fields, get a -w json --print-value-only, put a, lease, lease keep-alive 7, "
    "lease revoke x, lease revoke ffffffffffffffff, lease grant 007, watch a, --help, get a --endpoints=h:1,h:2, "
    "get a --endpoints=https://h:1, get a --endpoints=[::1]:1, get a --endpoints=unix:x, get a --endpoints-of=h:1"
)


@pytest.mark.parametrize("words", LEFT_TO_CLICK.split(", "))
def test_unusual_command_lines_are_left_to_click(words):
    assert quick.run(words.split(" "), {}) is None


@pytest.mark.parametrize("name", ["KVCTL_USER", "ETCDCTL_CACERT", "KVCTL_WRITE_OUT"])
def test_settings_in_the_environment_are_left_to_click(name):
    assert quick.run(["get", "a"], {name: "x"}) is None


def server_ending_with(*frame):
    """Returns a server that responds to a call with this frame, if any, and then closes the connection."""

    async def script(peer):
        await peer.greet()
        await peer.request()
        if frame:
            peer.send(*frame)

    return serving(script)


@pytest.mark.parametrize(
    "frame",
    [(), (h2.RST_STREAM, 0, 1, h2.U32.pack(h2.INTERNAL_ERROR)), (h2.DATA, h2.END_STREAM, 1)],
    ids=["closed", "reset", "without headers"],
)
async def test_a_write_that_may_have_taken_effect_is_not_repeated(frame, capfd):
    async with server_ending_with(*frame) as server:
        assert await run_quick(server, "put a b") == 1
        assert "it is unknown whether this took effect" in capfd.readouterr().err
        assert await run_quick(server, "get a") is None


@pytest.mark.parametrize(
    "frame",
    [(h2.RST_STREAM, 0, 1, h2.U32.pack(h2.REFUSED_STREAM)), (h2.GOAWAY, 0, 0, bytes(8))],
    ids=["refused", "GOAWAY before the stream"],
)
async def test_a_write_that_had_no_effect_is_repeated(frame):
    async with server_ending_with(*frame) as server:
        assert await run_quick(server, "put a b") is None
