"""kvstore/relay/forwarding.py: what the relay hands on of a call, and what it answers when the call fails."""

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from kvstore.client.errors import KeyNotFound, OutcomeUnknown, RequestTimeout
from kvstore.relay.forwarding import Forwarder
from kvstore.relay.namespace import Namespace
from kvstore.relay.upstream import Upstream
from kvstore.rpc import Status, UnaryCall
from tests.support.fakes import FakeCall

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"


async def forwarded(path, problem, left_s):
    """A call that fails in the cluster, and what the cluster was asked with."""
    asked = {}

    async def answer(method, request, **options):
        asked.update(options)
        raise problem

    upstream = SimpleNamespace(default=SimpleNamespace(caller=SimpleNamespace(read=answer, write=answer)))
    forwarder = Forwarder(cast(Upstream, upstream), Namespace(b""))
    call = FakeCall()
    call.deadline = None if left_s is None else asyncio.get_running_loop().time() + left_s
    forwarder.unary(path).handler(cast(UnaryCall, call), b"")
    await asyncio.gather(*forwarder._tasks)
    return call, asked


@pytest.mark.parametrize("code", [Status.DEADLINE_EXCEEDED, Status.CANCELLED])
async def test_no_write_ends_as_if_its_client_had_ended_it(code):
    """etcd's Go client would make it again."""
    for left_s, told in ((5.0, Status.UNAVAILABLE), (None, Status.UNAVAILABLE), (-1.0, code)):
        call, _ = await forwarded(PUT, OutcomeUnknown("gone", code=code), left_s)
        assert call.ended == (told, "gone")
    call, _ = await forwarded(RANGE, RequestTimeout("gone", code=code), 5.0)
    assert call.ended == (code, "gone")


async def test_the_cluster_gets_the_time_that_is_left_and_the_client_its_error():
    call, asked = await forwarded(PUT, KeyNotFound("etcdserver: key not found"), 5.0)
    assert call.ended == (Status.INVALID_ARGUMENT, "etcdserver: key not found")
    assert 4.0 < asked["timeout_s"] <= 5.0
