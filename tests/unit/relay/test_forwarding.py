"""kvstore/relay/forwarding.py: the deadline that the relay forwards, and its response when a call fails."""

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


async def forward_failing_call(path, problem, left_s):
    """Forwards a call that fails with `problem`. Returns the client's call and the options of the upstream request."""
    upstream_options = {}

    async def answer(method, request, **options):
        upstream_options.update(options)
        raise problem

    upstream = SimpleNamespace(default=SimpleNamespace(caller=SimpleNamespace(read=answer, write=answer)))
    upstream.failover = SimpleNamespace(suspect=lambda: None)
    forwarder = Forwarder(cast(Upstream, upstream), Namespace(b""))
    call = FakeCall()
    call.deadline = None if left_s is None else asyncio.get_running_loop().time() + left_s
    forwarder.unary(path).handler(cast(UnaryCall, call), b"")
    await asyncio.gather(*forwarder._tasks)
    return call, upstream_options


@pytest.mark.parametrize("code", [Status.DEADLINE_EXCEEDED, Status.CANCELLED])
async def test_write_reports_a_deadline_or_cancellation_only_after_the_clients_deadline(code):
    """Otherwise etcd's Go client would retry the write."""
    for left_s, expected in ((5.0, Status.UNAVAILABLE), (None, Status.UNAVAILABLE), (-1.0, code)):
        call, _ = await forward_failing_call(PUT, OutcomeUnknown("gone", code=code), left_s)
        assert call.ended == (expected, "gone")
    call, _ = await forward_failing_call(RANGE, RequestTimeout("gone", code=code), 5.0)
    assert call.ended == (code, "gone")


async def test_the_remaining_time_is_forwarded_and_the_error_is_returned():
    call, upstream_options = await forward_failing_call(PUT, KeyNotFound("etcdserver: key not found"), 5.0)
    assert call.ended == (Status.INVALID_ARGUMENT, "etcdserver: key not found")
    assert 4.0 < upstream_options["timeout_s"] <= 5.0
