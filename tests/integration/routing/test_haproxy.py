"""Real HAProxy, updated without reloads: server slots, dynamic servers, error reports, and the latency of updates.

A slot is a server that HAProxy's configuration predefines. A dynamic server is added at run time."""

import asyncio
import socket
import time

import aiohttp
import pytest

from kvstore.catalog.instance import encode
from kvstore.client.compare import Op
from kvstore.services.routing.haproxy.backend import BackendUpdater
from kvstore.services.routing.haproxy.plan import parse_state
from kvstore.services.routing.haproxy.runtime_api import ask
from tests.support.routing.backends import Backend
from tests.support.routing.clients import sending_requests, several_clients
from tests.support.routing.directories import set_instances
from tests.support.routing.instances import echo, instance
from tools.launcher.ports import free_ports
from tools.launcher.proxies import Haproxy
from tools.launcher.routing import http_server
from tools.launcher.waiting import until

pytestmark = pytest.mark.deep
STORES = ("kvstore",)  # these tests are about HAProxy, not the store


async def test_unavailable_haproxy_is_logged_once_and_gets_its_servers_again(env, tmp_path):
    haproxy = Haproxy(env, tmp_path, servers="server-template kv 1-2 0.0.0.0:0 disabled")
    router = await haproxy.route()
    await router.wait_line(r"warning: .*\.sock: No such file or directory; trying again")
    haproxy_process = await haproxy.start()
    await ask(haproxy.socket, ["add server web/by-hand 127.0.0.1:1"])
    await env.announce("a")
    async with sending_requests(haproxy.url) as traffic:
        await traffic.until_served_by("a")
        await haproxy_process.kill()
        await router.wait_line(r"warning: .*\.sock: Connection refused; trying again")
        b, line_count = await env.announce("b"), len(router.lines)
        await haproxy.start()
        await router.wait_line("HAProxy is reachable again after", start=line_count)
        await traffic.until_served_by("a", "b")
        assert len([line for line in router.lines if "refused; trying again" in line]) == 1
        await router.kill()
        assert await b.stop() == 128 + 15
        await env.announce("c")
        traffic.failures.clear()
        await haproxy.route()  # the new router reads the state of the slots from HAProxy
        await traffic.until_served_by("a", "c")
        assert traffic.failures == []


async def test_preferred_zone_gets_all_requests_while_it_has_instances(env, tmp_path):
    """The instance in the preferred zone is announced again before HAProxy has deleted its server."""
    haproxy = Haproxy(env, tmp_path)
    await haproxy.start()
    await ask(haproxy.socket, ["add server web/by-hand 127.0.0.1:1"])
    await haproxy.route("--zone=z1")
    far_port, near_port = free_ports(2)
    await env.announce("far", port=far_port)
    async with sending_requests(haproxy.url) as traffic:
        await traffic.until_served_by("far")
        traffic.failures.clear()
        for _ in range(3):
            first = await env.announce("near", "--zone=z1", port=near_port)
            await traffic.until_served_by("near")
            await first.stop()
        await traffic.until_served_by("far")
        assert traffic.failures == []

    async def is_cleaned_up():
        return await haproxy.servers() == ["by-hand", f"kv:127.0.0.1:{far_port}"]

    await until(is_cleaned_up, "the server is deleted, and the one made by hand is left alone")


def enabled_addresses(haproxy):
    """Returns the addresses of HAProxy's enabled servers. It blocks, so that the event loop cannot run meanwhile."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(haproxy.socket)
        connection.sendall(b"show servers state web\n")
        text = b"".join(iter(lambda: connection.recv(65536), b"")).decode()
    return {server.name.removeprefix("kv:") for server in parse_state(text).values() if server.is_enabled}


async def test_haproxy_is_updated_without_waiting_for_the_event_loop(env, tmp_path):
    haproxy = Haproxy(env, tmp_path)
    await haproxy.start()
    updater = BackendUpdater(haproxy.socket, "web")
    updater_task = asyncio.create_task(updater.run())
    a, b, c = (instance(name, f"127.0.0.1:{port}") for port, name in enumerate("abc", 1))

    set_instances(updater, [a])
    for instances in ([a, b], [b], [b, c]):
        await until(lambda: updater.is_settled, "HAProxy has the wanted servers")
        set_instances(updater, instances)
        expected_addresses, deadline = (
            {wanted_instance.address for wanted_instance in instances},
            time.monotonic() + 5,
        )
        while enabled_addresses(haproxy) != expected_addresses:
            assert time.monotonic() < deadline, (
                f"HAProxy has {enabled_addresses(haproxy)}, not {expected_addresses}"
            )
    updater_task.cancel()


async def test_a_websocket_outlives_silence_and_its_instance_and_checks_are_made(env, tmp_path):
    """The WebSocket stays idle for longer than the request timeout. Meanwhile its instance is replaced by an
    unreachable one, which HAProxy's own health check detects."""
    haproxy = Haproxy(env, tmp_path, timeout="1s")
    await haproxy.start()
    updater = BackendUpdater(haproxy.socket, "web", server_options="check inter 100ms")
    updater_task = asyncio.create_task(updater.run())

    async def is_down():
        (text,) = await ask(haproxy.socket, ["show stat"])
        return any(row.startswith("web,kv:127.0.0.1:1,") and ",DOWN," in row for row in text.splitlines())

    async def is_deleted():
        return await haproxy.servers() == ["kv:127.0.0.1:1"]

    async with http_server(echo) as address, aiohttp.ClientSession() as client:
        set_instances(updater, [instance("a", address)])
        await until(lambda: updater.is_settled, "HAProxy has instance a")
        async with client.ws_connect(haproxy.url) as websocket:
            silent_since = time.monotonic()
            set_instances(updater, [instance("nobody", "127.0.0.1:1")])
            await until(is_down, "HAProxy's check has failed")
            await until(lambda: time.monotonic() - silent_since > 1.4, "the idle period")
            await websocket.send_str("still here")
            assert (await websocket.receive(timeout=10)).data == "still here"
        await until(is_deleted, "the server is deleted when its last connection has gone")
    updater_task.cancel()


async def test_errors_of_haproxy_are_reported(env, tmp_path):
    haproxy = Haproxy(env, tmp_path, servers=f"server slot1 unix@{tmp_path}/nobody disabled")
    await haproxy.start()
    router = await haproxy.route("--backend=nowhere")
    await router.wait_line(r"backend nowhere: HAProxy says: Can't find backend\.; trying again")
    router = await haproxy.route("--server-options=nonsense")
    await env.announce("a")
    await router.wait_line("HAProxy refused 'add server web/kv:127.0.0.1:.*nonsense'")
    router = await haproxy.route("--slots=slot")
    await router.wait_line("HAProxy refused 'set server web/slot1 addr .*address family is only supported")
    async with sending_requests(haproxy.url) as traffic:
        await traffic.until_served_by("a")  # served by a dynamic server instead of the unusable slot


@pytest.mark.parametrize("slots", [0, 2])
async def test_withdrawn_instance_gets_no_request_after_the_switch(env, backends, tmp_path, slots):
    """The withdrawn instances keep running, so only HAProxy's configuration keeps requests away from them."""
    servers = f"server-template kv 1-{slots} 0.0.0.0:0 disabled" if slots else ""
    haproxy = Haproxy(env, tmp_path, servers=servers)
    await haproxy.start()
    await haproxy.route()
    webs = [await Backend(env.service, f"w{number}").start() for number in range(4)]
    async with several_clients(haproxy.url, 6) as clients:
        delete_previous = []
        for number in range(12):
            new = webs[number % len(webs)].instance
            # switches instances in a single revision
            await backends.client.txn((), [Op.put(new.key, encode(new)), *delete_previous])
            for client in clients:
                await client.until_served_by(new.id)
                client.names.clear()
                client.failures.clear()
            for client in clients:
                await client.until_served_by(new.id, count=6)
            responders = {name for client in clients for name in client.names}
            assert responders == {new.id}, f"switch {number}: {responders}"
            assert [client.failures for client in clients if client.failures] == []
            delete_previous = [Op.delete(new.key)]
    await asyncio.gather(*(web.stop() for web in webs))
    used_slots = {name for name in await haproxy.servers() if not name.startswith("kv:")}
    assert len(used_slots) == slots
