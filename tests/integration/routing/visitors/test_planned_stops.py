"""A GET survives any number of planned stops, and still reaches at most two instances that are not stopped."""

import asyncio
import contextlib
from random import Random

import pytest

from tests.support.depth import scaled
from tests.support.routing.instances import local_proxy, read_head
from tests.support.tcp_server import tcp_server
from tools.launcher.waiting import until

OK = b"HTTP/1.1 204 No Content\r\n\r\n"


class Replicas:
    """Containers that end in the given ways, one for each request that they receive. Further requests succeed."""

    def __init__(self, stack, local, endings):
        self._stack, self._local, self.endings, self.received = stack, local, list(endings), []
        self._run_count = 0

    async def start(self, name):
        has_ended = False

        async def serve(reader, writer):
            nonlocal has_ended
            with contextlib.suppress(asyncio.IncompleteReadError):
                await read_head(reader)
                if has_ended or not self.endings:
                    return writer.write(b"" if has_ended else OK)
                ending, has_ended = self.endings.pop(0), True
                self.received.append(ending)
                writer.close()
                await self._report(name, ending)

        address = await self._stack.enter_async_context(tcp_server(serve))
        self._run_count += 1
        self._local.announce(name, address, name=name, since_ms=self._run_count)

    async def _report(self, name, ending):
        if ending == "late stop":
            await asyncio.sleep(0.05)  # The proxy has failed at the next instance meanwhile.
        if ending != "crash":
            self._local.proxy.options.planned_stops.add(self._local.instances[name])
        self._local.withdraw(name)
        await self.start(name)


async def visit(endings, replica_count, method="GET", hold_s=60.0):
    """Returns the status of one request, and the endings that it has met."""
    async with contextlib.AsyncExitStack() as stack:
        local = await stack.enter_async_context(local_proxy(hold_s=hold_s))
        replicas = Replicas(stack, local, endings)
        for name in "abcde"[:replica_count]:
            await replicas.start(name)
        async with local.client.request(method, "/") as response:
            await until(lambda: len(local.instances) == replica_count)
            return response.status, replicas.received


@pytest.mark.parametrize("seed", range(scaled(40)))
async def test_only_crashes_use_up_the_deliveries(seed):
    random = Random(seed)
    endings = random.choices(["stop", "late stop", "crash"], k=random.randint(1, 6))
    status, received = await visit(endings, random.randint(2, 5))
    if endings.count("crash") < 2:
        assert (status, received) == (204, endings)
    else:
        assert (status, received.count("crash"), received[-1]) == (502, 2, "crash")


async def test_a_proxy_that_holds_no_requests_repeats_them_too():
    assert await visit(["stop"] * 4, 5, hold_s=0.0) == (204, ["stop"] * 4)


async def test_a_post_is_not_repeated_after_a_planned_stop():
    assert await visit(["stop"], 2, "POST") == (502, ["stop"])


async def test_a_container_that_keeps_running_gets_no_further_delivery():
    received = []

    async def drop(reader, writer):
        with contextlib.suppress(asyncio.IncompleteReadError):
            received.append(await read_head(reader))

    async with local_proxy(drop, drop, drop, hold_s=60.0) as local:
        for name, instance in list(local.instances.items()):
            local.proxy.options.planned_stops.add(instance)  # an earlier run
            local.announce(name, instance.address, name=name, since_ms=1)
        async with local.client.get("/") as response:
            assert (response.status, len(received)) == (502, 2)
