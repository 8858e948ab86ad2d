"""The proxy of `kvctl up` serves the instances that its announcer cannot store, under the store's usual rules."""

import asyncio
import contextlib
import os
import socket
import time
from dataclasses import replace

import aiohttp
import pytest

from kvstore.catalog import address_guard
from kvstore.catalog.instance import Instance, State, drain_key, drain_value, encode
from kvstore.catalog.routes import ROUTES_ROOT
from kvstore.client import Client
from kvstore.client.errors import NoSpace
from kvstore.services.proxy.startup import server
from kvstore.services.proxy.startup.config import Ports, ProxyConfig
from kvstore.services.readiness import local_proxy, route_claims
from kvstore.services.readiness.registration import Registration
from kvstore.shared.system import local_instances
from tests.support.routing.instances import name_responder
from tools.launcher.cluster import running_cluster
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

HOST = "shop.example"


class Host:
    """An announcer's registration and a proxy, connected by the channel. `interfaces` stands in for the kernel."""

    def __init__(self, member, client, folder, sender):
        self.member, self.client, self.sender = member, client, sender
        self.registration, self.interfaces, self.server = Registration(client, 2000), set(), None
        self._config = ProxyConfig(Ports([("127.0.0.1", 0)]), state_dir=folder)
        self.address = ""

    def start_container(self, interface):
        """Starts the container again, at the same address and with a new interface."""
        self.interfaces.clear()
        self.interfaces.add(interface)
        guard = replace(address_guard.own_guard(), interface=interface)
        self.instance = Instance("shop", "a", self.address, name="a", routes=(HOST,), guard=guard)
        self.registration.want(None)
        self.registration.want(self.instance)

    async def start_proxy(self):
        if self.server is not None:
            await self.server.stop()
        self.server = server.ProxyServer(self._config, self.client)
        await self.server.start()

    async def status(self):
        async with aiohttp.request(
            "GET", f"http://{self.server.address}", headers={"Host": HOST}
        ) as response:
            return response.status

    async def wait_status(self, status):
        async def has_status():
            return await self.status() == status

        await until(has_status, f"status {status}")

    async def fill_store(self):
        with contextlib.suppress(NoSpace):
            for number in range(100):
                await self.client.put(f"fill/{number}", bytes(300_000))
        assert [alarm.kind for alarm in await self.client.alarms()] == ["NOSPACE"]


@pytest.fixture
async def host(tmp_path, monkeypatch):
    monkeypatch.setattr(local_proxy, "CHECK_S", 0.02)
    monkeypatch.setattr(local_proxy, "REPEAT_S", 0.1)
    monkeypatch.setattr(local_proxy, "TTL_S", 600.0)
    monkeypatch.setattr(server, "STORE_WAIT_S", 0.2)
    sending_end, receiving_end = local_instances.create()
    monkeypatch.setenv(local_instances.VARIABLE, str(receiving_end))
    with (
        running_cluster(flags=["--quota-backend-bytes=1000000"]) as cluster,
        socket.socket(fileno=sending_end) as sender,
    ):
        sender.setblocking(False)
        async with Client(cluster.endpoints, wait_for_endpoints=False) as client:
            host = Host(cluster.members[0], client, tmp_path, sender)
            monkeypatch.setattr(address_guard, "has_interface", host.interfaces.__contains__)
            offers = host.offers = local_proxy.LocalProxy(sender, client, lambda: [host.registration])
            tasks = [asyncio.create_task(job.run()) for job in (host.registration, offers)]
            async with http_server(name_responder("a")) as host.address:
                await host.start_proxy()
                host.start_container("veth1")
                await host.wait_status(200)
                yield host
                await host.server.stop()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
    os.close(receiving_end)


@pytest.mark.slow
async def test_a_restarted_container_is_served_and_keeps_its_route_while_the_store_is_full(host, monkeypatch):
    await host.client.put(drain_key(host.instance.key), drain_value(0))
    await host.fill_store()
    host.registration.want(None)
    await until(lambda: not host.server.proxy.upstreams and host.registration.announced is None)
    renewals = []
    renew = route_claims.RouteClaims._renew
    monkeypatch.setattr(route_claims.RouteClaims, "_renew", lambda *args: renewals.append(1) or renew(*args))

    host.start_container("veth2")
    await until(lambda: host.server.proxy.upstreams)
    assert await host.status() == 503, "the drain applies"
    await host.client.delete(drain_key(host.instance.key))
    await host.wait_status(200)
    await until(lambda: renewals)
    assert (await host.client.get(ROUTES_ROOT, prefix=True)).kvs

    host.registration.want(replace(host.instance, state=State.FAILED))
    await host.wait_status(503)


async def test_a_restarted_container_is_served_without_a_member_even_by_a_restarted_proxy(host):
    host.member.kill()
    host.start_container("veth2")
    await host.wait_status(200)
    await host.start_proxy()
    await host.wait_status(200)
    host.interfaces.clear()
    for upstream in host.server.proxy.upstreams:
        upstream.pool.close()
    await host.wait_status(503)  # The guard applies, although the announcer still offers the instance.


async def test_a_withdrawal_applies_without_a_member_until_the_container_is_ready_again(host):
    await until(lambda: host.offers._ready)
    host.member.kill()
    for _ in range(2):
        host.registration.want(None)
        await host.wait_status(503)
        await host.start_proxy()
        await until(lambda: [one.instance.state for one in host.server.proxy.upstreams] == [State.DRAINING])
        host.registration.want(host.instance)
        await host.wait_status(200)


async def test_a_withdrawal_is_forgotten_once_the_store_shows_it(host):
    await until(lambda: host.offers._ready)
    host.registration.want(None)
    await until(lambda: not host.offers._ready and not host.offers._withdrawn)
    await host.client.put(host.instance.key, encode(replace(host.instance, host="other")))
    await host.wait_status(200)


async def test_a_forbidden_or_expired_instance_gets_no_requests(host):
    rival = Registration(host.client, 2000)
    rival.want(replace(host.instance, address="127.0.0.1:1", host="other"))
    task = asyncio.create_task(rival.run())
    await until(lambda: rival.error)
    assert rival.offered is None
    for name, expires_at in (("old", time.monotonic() - 1), ("new", time.monotonic() + 0.3)):
        instance = replace(host.instance, service=name)
        host.sender.send(local_instances.pack(expires_at, instance.key, encode(instance)))
    services = host.server.proxy.services
    await until(lambda: "new" in services)
    assert "old" not in services
    await until(lambda: "new" not in services)
    task.cancel()
    await asyncio.wait([task])
