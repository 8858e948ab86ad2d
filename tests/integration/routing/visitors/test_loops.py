"""The proxy never forwards to itself, and ends a loop through other proxies. Chains of proxies keep working."""

import subprocess
import sys

import aiohttp
import pytest
from aiohttp import web

from kvstore.catalog.instance import split_address
from kvstore.services.proxy.headers import MAX_PASSES
from tests.support.routing.instances import local_proxy, name_responder
from tools.launcher.programs import require_program, require_root


async def post(local, **options):
    async with local.client.post("/", **options) as response:
        return response.status, await response.text()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"])
async def test_the_proxy_passes_over_its_own_address(host, caplog):
    async with local_proxy() as local:
        local.announce("self", f"{host}:{split_address(local.listener.address)[1]}")
        assert (await post(local))[0] == 503
        assert local.proxy.services["web"].request_count == 1
        assert "the proxy itself listens on this address" in local.proxy.upstreams[0].loop_problem()
        assert caplog.text.count("web/self gets no requests: the proxy itself listens") == 1


async def test_another_instance_gets_the_requests():
    async with local_proxy(name_responder("a")) as local:
        local.announce("self", local.listener.address)
        assert [bool(upstream.loop_problem()) for upstream in local.proxy.upstreams] == [False, True]
        assert [await post(local) for _ in range(4)] == [(200, "a")] * 4
        assert local.proxy.services["web"].request_count == 4


async def test_a_loop_of_two_proxies_ends_and_a_chain_works(caplog):
    async with local_proxy(name_responder("a")) as back, local_proxy(back.listener.address) as front:
        assert await post(front) == (200, "a")
        address = back.instances["a"].address
        back.announce("a", front.listener.address)
        status, text = await post(front)
        assert status == 508 and "is in a loop" in text and "is in a loop" in caplog.text
        assert front.proxy.services["web"].request_count == 1 + MAX_PASSES // 2
        assert "ended in a loop" in front.proxy.upstreams[0].loop_problem()
        back.announce("a", address)
        assert await post(front, headers={"CDN-Loop": ", ".join(["other; id=kvstore"] * 20)}) == (200, "a")
        assert not front.proxy.upstreams[0].loop_problem()


async def test_an_application_may_call_the_proxy_with_the_headers_that_it_received():
    async def respond(request):
        if request.path == "/api":
            return web.Response(text=", ".join(request.headers.getall("CDN-Loop")))
        async with aiohttp.request("GET", f"{local.url}api", headers=request.headers) as response:
            return web.Response(text=await response.text())

    async with local_proxy(respond) as local:
        assert await post(local, headers={"CDN-Loop": "cdn.example"}) == (
            200,
            "cdn.example, kvstore, kvstore",
        )


ON_ALL_ADDRESSES = """
import subprocess
from kvstore.shared.system.listening import listen
from kvstore.services.proxy.own_ports import OwnPorts
subprocess.run(["sh", "-ec", '''
    ip link set lo up; ip link add br0 up type bridge
    ip addr add 10.9.0.1/24 dev br0; ip addr add 10.9.0.2/24 dev br0; ip addr add fd00::1/64 dev br0 nodad
    for family in 4 6; do echo 1 >/proc/sys/net/ipv$family/ip_nonlocal_bind; done'''], check=True)
ports = OwnPorts()
for sock in listen([("*", 80), ("10.9.0.1", 81), ("0.0.0.0", 82)]):
    ports.add(sock)
for host in ("127.0.0.1", "127.9.9.9", "10.9.0.1", "10.9.0.2", "::ffff:10.9.0.2", "::1", "fd00::1"):
    assert ports.include(host, 80), host
for address in (("10.9.0.3", 80), ("fd00::2", 80), ("10.9.0.2", 81), ("::1", 82), ("10.9.0.1", 83)):
    assert not ports.include(*address), address
"""


@pytest.mark.root
def test_a_wildcard_socket_has_exactly_the_addresses_of_its_host():
    require_root("create network namespaces")
    require_program("ip")
    command = [require_program("unshare"), "--net", sys.executable, "-c", ON_ALL_ADDRESSES]
    subprocess.run(command, check=True, timeout=60)
