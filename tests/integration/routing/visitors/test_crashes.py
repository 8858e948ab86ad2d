"""A request reaches applications at most twice, and an event stream outlasts the timeout."""

import asyncio
import contextlib
import socket

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.address_guard import own_guard
from kvstore.services.proxy.upstreams import Timeouts
from tests.support.routing.instances import local_proxy, name_responder, read_head
from tools.launcher.waiting import until

OK = b"HTTP/1.1 204 No Content\r\n\r\n"
TIMEOUTS = Timeouts(read_s=0.2)


class Application:
    """Exits when it gets a request for /fatal. It then closes `lingering` more connections before it refuses them."""

    def __init__(self, deliveries, lingering=0):
        self.deliveries, self.lingering, self.has_exited = deliveries, lingering, False

    async def start(self):
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        return f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def serve(self, reader, writer):
        try:
            self.lingering -= self.has_exited
            while not self.has_exited:
                if b"/fatal" in await read_head(reader):
                    self.deliveries.append(self)
                    self.has_exited = True
                else:
                    writer.write(OK)
            if not self.lingering:
                self.server.close()
        except asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()


async def status_of(local, path):
    async with local.client.get(path) as response:
        return response.status


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("is_pooled", [False, True])
@pytest.mark.parametrize("lingering", [0, 1])
async def test_a_fatal_request_is_repeated_at_most_once(replicas, is_pooled, lingering):
    deliveries, applications = [], {}
    async with local_proxy(hold_s=60.0) as local:

        async def restart():
            for name in map(str, range(replicas)):
                if name not in applications or applications[name].has_exited:
                    applications[name] = Application(deliveries, lingering)
                    local.announce(name, await applications[name].start())

        await restart()
        for _ in range(replicas * is_pooled):
            assert await status_of(local, "/") == 204
        request = asyncio.create_task(status_of(local, "/fatal"))
        while not request.done():
            await until(lambda: local.proxy.held.count or request.done())
            await restart()
            await asyncio.sleep(0.01)
        assert (await request, len(deliveries)) == (502, 2)
    for application in {*deliveries, *applications.values()}:
        application.server.close()


async def test_vacant_forwarders_do_not_use_up_the_deliveries():
    async def forward_to_nothing(reader, writer):
        await asyncio.sleep(0.05)

    async with local_proxy(*[forward_to_nothing] * 3, name_responder("d"), hold_s=60.0) as local:
        successor = local.instances.pop("d")
        for name, instance in local.instances.items():
            local.announce(name, instance.address, guard=own_guard())
        request = asyncio.create_task(status_of(local, "/"))
        await until(lambda: local.proxy.held.count or request.done())
        local.announce("d", successor.address)
        assert await request == 200


async def test_a_stop_behind_an_unknown_forwarder_counts_as_one_delivery():
    forwarded = Application([], lingering=1000)
    async with local_proxy(await forwarded.start(), name_responder("b")) as local:
        assert {await status_of(local, "/") for _ in range(2)} == {200, 204}
        assert [await status_of(local, "/fatal") for _ in range(2)] == [200, 200]
        assert len(forwarded.deliveries) == 1
    forwarded.server.close()


async def test_concurrent_requests_survive_an_exit_that_closes_the_port_last():
    """Each request breaks twice and then tests the port, so the tasks handle their failures at the same time."""
    count, writers, is_exiting = 10, set(), False

    async def serve(reader, writer):
        writers.add(writer)
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while b"/slow" not in await read_head(reader):
                await until(lambda: len(writers) >= count)
                writer.write(OK)
            await until(lambda: is_exiting)

    async with local_proxy(serve, name_responder("b"), hold_s=60.0) as local:
        successor = local.instances["b"].address
        local.withdraw("b")
        assert await asyncio.gather(*(status_of(local, "/") for _ in range(count))) == [204] * count
        requests = asyncio.gather(*(status_of(local, "/slow") for _ in range(count)))
        await until(lambda: local.proxy.upstreams[0].in_flight_count == count)
        local.announce("b", successor)
        is_exiting = True
        await until(lambda: len(writers) == 3 * count)  # pooled, new and testing
        for writer in writers:
            writer.close()
        assert await requests == [200] * count


class QuietStream:
    """Sends one event, and another when `resumed` is set."""

    def __init__(self, content_type="text/event-stream"):
        self.content_type, self.resumed = content_type, asyncio.Event()

    async def respond(self, request):
        response = web.StreamResponse(headers={"Content-Type": self.content_type})
        await response.prepare(request)
        await response.write(b"data: 1\n")
        await self.resumed.wait()
        await response.write(b"data: 2\n")
        return response


async def test_an_event_stream_outlasts_the_timeout():
    stream = QuietStream()
    async with local_proxy(stream.respond, timeouts=TIMEOUTS) as local, local.client.get("/") as response:
        await asyncio.sleep(3 * TIMEOUTS.read_s)
        (connection,) = local.proxy.connections
        assert connection.memory_bytes() > 0
        assert connection.transport.get_extra_info("socket").getsockopt(
            socket.SOL_SOCKET, socket.SO_KEEPALIVE
        )
        stream.resumed.set()
        assert await response.read() == b"data: 1\ndata: 2\n"


@pytest.mark.parametrize("reason", ["other content", "response timeout", "drain", "withdrawal"])
async def test_the_timeout_ends_a_quiet_response(reason):
    stream = QuietStream("text/plain") if reason == "other content" else QuietStream()
    async with local_proxy(stream.respond, timeouts=TIMEOUTS) as local:
        if reason == "response timeout":
            local.announce("a", local.instances["a"].address, response_timeout_ms=100)
        async with local.client.get("/") as response, asyncio.timeout(10):
            if reason in ("drain", "withdrawal"):
                (local.drain if reason == "drain" else local.withdraw)("a")
            with pytest.raises(aiohttp.ClientPayloadError):
                await response.read()


async def test_a_client_that_leaves_a_quiet_stream_immediately_is_released():
    async with local_proxy(QuietStream().respond, timeouts=TIMEOUTS) as local:
        reader, writer = await local.connect()
        writer.write(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
        await reader.readuntil(b"data: 1\n\r\n")
        writer.close()
        await until(lambda: not local.proxy.connections and not local.proxy.upstreams[0].in_flight_count)
