"""A port forwarder that outlives its application does not count as a running instance."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.catalog.address_guard import own_guard
from kvstore.services.proxy.retry import MAX_DELIVERIES, Fault
from kvstore.services.routing.directory import Directory
from tests.support.routing.instances import local_proxy, name_responder, read_head
from tools.launcher.waiting import until


async def forward_to_nothing(reader, writer):
    await asyncio.sleep(0.05)


async def drop_each_request(reader, writer):
    await reader.read(1)


@pytest.mark.parametrize(("server", "status"), [(forward_to_nothing, 200), (drop_each_request, 502)])
async def test_a_get_is_held_only_if_the_application_has_stopped(server, status):
    async with local_proxy(server, name_responder("b"), hold_s=60.0) as local:
        local.proxy.update(Directory({"web": [replace(local.instances["a"], guard=own_guard())]}), {"web"})
        request = asyncio.ensure_future(local.client.get("/"))
        await until(lambda: local.proxy.held.count or request.done())
        local.proxy.update(Directory({"web": [local.instances["b"]]}), {"web"})
        async with await request as response:
            assert response.status == status


class Forwarder:
    """A published port whose application drops the requests for /crash."""

    def __init__(self, is_vacant):
        self.is_vacant = is_vacant
        self.paths = []
        self.probe_count = 0

    async def serve(self, reader, writer):
        if self.is_vacant:
            await asyncio.sleep(0.05)
        elif not await reader.read(1):
            self.probe_count += 1
        else:
            self.paths.append((await read_head(reader)).split()[1].decode())
            if self.paths[-1] != "/crash":
                writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")


def publish(local, **changes):
    instance = replace(local.instances["a"], guard=own_guard(), **changes)
    local.proxy.update(Directory({"web": [instance]}), {"web"})
    return local.proxy.upstreams[0]


async def send(local, method, path="/"):
    async with local.client.request(method, path) as response:
        return response.status


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_requests_are_held_for_as_long_as_the_forwarder_is_vacant(method):
    forwarder = Forwarder(is_vacant=True)
    async with local_proxy(forwarder.serve, hold_s=60.0) as local:
        upstream = publish(local)
        assert await send(local, "POST", "/first") == 502
        await until(upstream.is_vacant)
        request = asyncio.create_task(send(local, method, "/held"))
        while upstream.faults[Fault.CONNECT_FAILED] <= MAX_DELIVERIES and not request.done():
            local.proxy.held.release_all()
            await asyncio.sleep(0.01)
        forwarder.is_vacant = False
        local.proxy.held.release_all()
        assert await request == 204
        assert forwarder.paths == ["/held"]
        assert not upstream.is_vacant()


async def test_a_post_that_the_returned_application_drops_is_not_repeated():
    forwarder = Forwarder(is_vacant=True)
    async with local_proxy(forwarder.serve, hold_s=60.0) as local:
        assert not await publish(local).accepts_connections()
        forwarder.is_vacant = False
        assert await send(local, "POST", "/crash") == 502
        assert forwarder.paths == ["/crash"]


async def test_a_request_that_a_running_application_drops_makes_no_other_wait():
    forwarder = Forwarder(is_vacant=False)
    async with local_proxy(forwarder.serve, hold_s=60.0) as local:
        upstream = publish(local)
        assert await send(local, "POST", "/crash") == 502
        await until(lambda: forwarder.probe_count or upstream.is_vacant())
        assert not upstream.is_vacant()
        assert forwarder.paths == ["/crash"]


@pytest.mark.parametrize("is_announced_again", [True, False])
async def test_an_announcement_or_a_response_ends_the_vacancy(is_announced_again):
    forwarder = Forwarder(is_vacant=True)
    async with local_proxy(forwarder.serve, hold_s=60.0) as local:
        upstream = publish(local)
        await upstream.accepts_connections()
        assert publish(local).is_vacant()
        forwarder.is_vacant = False
        if is_announced_again:
            upstream = publish(local, since_ms=upstream.instance.since_ms + 1)
        else:
            assert await send(local, "GET") == 204
        assert not upstream.is_vacant()
