"""kvctl's plaintext path. A call that does not succeed immediately is left to the other paths, unless it may have taken
effect. tests/compat/conformance/test_etcdctl.py tests the output."""

import asyncio

import pytest

from kvstore.cli.plaintext import commands as quick
from kvstore.transport.wire import frames as h2
from tests.unit.client.server import serving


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


async def test_a_write_without_a_response_message_has_an_unknown_outcome(capfd):
    async def responds_without_a_message(peer):
        await peer.greet()
        stream, _, _ = await peer.request()
        peer.head(stream)
        peer.end(stream)

    async with serving(responds_without_a_message) as server:
        assert await run_quick(server, "put a b") == 1
        assert "no message: it is unknown whether this took effect" in capfd.readouterr().err
