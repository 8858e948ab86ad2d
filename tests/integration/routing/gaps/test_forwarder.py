"""A port forwarder that outlives its application does not count as a running instance."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.services.routing.directory import Directory
from kvstore.shared.system.address_guard import own_guard
from tests.support.routing.instances import local_proxy, name_responder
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
