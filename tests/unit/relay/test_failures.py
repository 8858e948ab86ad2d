"""An unexpected exception is reported to the client, and does not stop the relay's background tasks."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.client import ClientError
from kvstore.pb.etcdserverpb_pb2 import LeaseKeepAliveRequest
from kvstore.relay.http import RelayHttp
from kvstore.relay.lease_renewals import LeaseRenewals
from kvstore.relay.namespace import Namespace
from kvstore.relay.upstream import Upstream, repeat
from kvstore.relay.watch_source import WatchSource
from kvstore.rpc import Status
from tests.support.fakes import FakeCall
from tools.launcher.waiting import until


def fail(*_, **__):
    raise KeyError("nobody expects it")


async def test_work_is_repeated_after_an_exception():
    times = []

    async def work(now):
        times.append(now)
        fail()

    task = asyncio.create_task(repeat(0.0, work))
    await until(lambda: len(times) > 2)
    task.cancel()


async def test_clients_are_told_that_their_watch_has_ended():
    problems = []
    client = SimpleNamespace(watch=fail)
    source = WatchSource(client, "", b"a", b"", 0, Namespace(b""))
    source.subscribers[Mock(interrupt=lambda: problems.append(source.failure))] = None
    with pytest.raises(ClientError, match="internal error"):
        await source.ready()
    assert [problem.code for problem in problems] == [Status.INTERNAL]


async def test_clients_are_told_that_their_lease_cannot_be_renewed():
    client = SimpleNamespace(caller=SimpleNamespace(order=fail))
    renewals = LeaseRenewals(Upstream(lambda token: client))
    for _ in range(2):  # the second call reopens the shared stream
        call = FakeCall()
        renewals.open(call).message(LeaseKeepAliveRequest(ID=5).SerializeToString())
        await until(lambda call=call: call.ended)
        assert call.ended[0] == Status.INTERNAL
    await renewals.close()


async def test_pages_are_loaded_again_after_a_failure(monkeypatch):
    relay = SimpleNamespace(methods={}, message_bytes_max=1)
    http = RelayHttp(relay)
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.member.http.server.importlib.import_module", fail)
        with pytest.raises(KeyError):
            await http.load()
    assert (await http.load()).server is not None
    await http.close()
