"""A client that is used from several event loops, garbage-collected, or started before its server."""

import asyncio
import gc

import pytest
import uvloop

from kvstore.client import Client, Unreachable
from kvstore.client import sync as synchronous
from kvstore.client.threads import background_loop
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.tcp_server import tcp_server
from tests.unit.client.server import Peer, answering, answers, serving
from tools.launcher.ports import free_ports
from tools.launcher.waiting import until


@pytest.fixture
def endpoint():
    """The endpoint of a server that runs in its own event loop."""
    server = serving(answers)
    yield background_loop.run(server.__aenter__()).endpoint
    background_loop.run(server.__aexit__(None, None, None))


# An event loop that ends before the client is closed leaves the client's socket open.
leaves_sockets = pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")


@leaves_sockets
def test_client_works_in_a_later_event_loop(endpoint):
    client = Client(endpoint, timeout_s=10)
    asyncio.run(client.put("key", "value"))
    asyncio.run(client.get("key"))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(client.get("key"))
    asyncio.run(client.get("key"))
    asyncio.run(client.close())
    gc.collect()  # emit the warnings here rather than in another test


@leaves_sockets
async def test_a_client_serves_loops_on_several_threads(endpoint):
    async with Client(endpoint, timeout_s=10) as client:
        await client.put("key", "value")

        async def get_on_another_loop():
            await client.get("key")
            callers.append(client.caller)

        callers = [client.caller]
        await asyncio.to_thread(asyncio.run, get_on_another_loop())
        await client.get("key")
        assert client.caller is callers[0] is not callers[1]
    callers.clear()
    gc.collect()


async def test_a_garbage_collected_client_closes_its_connections():
    async with serving(answers) as running:
        with pytest.warns(ResourceWarning, match=f"unclosed client of {running.endpoint}") as warning_records:
            await Client(running.endpoint).get("key")
            await asyncio.to_thread(synchronous.Client(running.endpoint).value, "key")
            # The background thread may keep a reference to its client briefly after the response.
            await until(lambda: gc.collect() >= 0 and len(warning_records) == 2)
        assert running.connections == 2
        await until(lambda: running.open_connections == 0)
        client = Client(running.endpoint)
        watch = client.watch("key")
        assert await watch.created() == 5
        del client
        gc.collect()
        await watch.request_progress()
        assert running.open_connections == 1, "the watch keeps the connection open"
        await watch.cancel()
        with pytest.warns(ResourceWarning):
            del watch
            gc.collect()


async def test_a_server_that_is_still_starting_is_waited_for():
    port = free_ports(1)[0]
    async with Client(f"127.0.0.1:{port}", wait_for_endpoints=False, shuffle=False) as client:
        with pytest.raises(Unreachable, match="Connection refused"):
            await client.caller.reach(0.2)
        reach_task = asyncio.create_task(client.caller.reach(20.0))
        async with tcp_server(lambda reader, writer: answers(Peer(reader, writer)), port=port):
            await reach_task
            await client.get("key")
            await client.close()


async def test_watch_without_a_reachable_member_is_logged(caplog):
    caplog.set_level("INFO")
    [port] = free_ports(1)
    async with Client(f"127.0.0.1:{port}", timeout_s=0.05) as client:
        create_task = asyncio.ensure_future(client.watch("config/").created())
        warning = f"no member serves the watch of 'config/': 127.0.0.1:{port}: Connection refused"
        await until(lambda: warning in caplog.text)
        async with tcp_server(lambda reader, writer: answers(Peer(reader, writer)), port=port):
            assert await create_task == 5
            await client.close()
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"], (
        "the outage and the recovery are each logged once"
    )


async def test_watch_that_every_member_temporarily_rejects_is_logged(caplog):
    @answering
    def has_no_leader(peer, stream, *_):
        refusal = pb.WatchResponse(created=True, canceled=True, cancel_reason="etcdserver: no leader")
        peer.head(stream)
        peer.message(stream, refusal.SerializeToString())

    async with serving(has_no_leader) as running, Client(running.endpoint, timeout_s=0.05) as client:
        create_task = asyncio.ensure_future(client.watch("config/").created())
        warning = "no member serves the watch of 'config/': etcdserver: no leader"
        await until(lambda: warning in caplog.text)
        create_task.cancel()
