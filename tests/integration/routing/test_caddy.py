"""Real Caddy, whose list of upstreams the router updates through the admin API."""

import re

import pytest

from tests.support.routing.clients import sending_requests, several_clients
from tools.launcher.proxies import Caddy, proxy_version

pytestmark = pytest.mark.deep
STORES = ("kvstore",)  # other modules test the router's watch against both stores


@pytest.fixture
def caddy(env, tmp_path):
    return Caddy(env, tmp_path)


def accepted_failures(clients):
    """Returns the failures of requests that Caddy had accepted.

    Caddy reopens its port for each change, and the kernel resets the connections that Caddy has not accepted yet.
    Those resets (errno 104) are ignored. Current versions of Go also close a connection without a response if its
    request arrives during the reload (golang/go#75591). That is ignored except with Debian 12's Caddy."""
    ignored = r"(ConnectionResetError|ClientOSError)\(104,"
    if proxy_version("caddy") > (2, 6, 2):
        ignored += "|ServerDisconnectedError"
    return [failure for client in clients for failure in client.failures if not re.search(ignored, failure)]


async def test_restarted_caddy_gets_its_upstreams_again(env, caddy):
    caddy.use_static_upstreams()
    await env.announce("a")
    router = await caddy.route()
    await router.wait_line(f"warning: Caddy at {caddy.admin} cannot be reached: .*; trying again")
    for _ in range(2):
        caddy_process = await caddy.start()
        async with sending_requests(caddy.url) as traffic:
            await traffic.until_served_by("a")
        await caddy_process.kill()
    await router.wait_line("Caddy can be updated again")


async def test_rolling_replacement_fails_no_request_accepted_by_caddy(caddy, backends):
    caddy.use_static_upstreams()
    await caddy.start()
    await caddy.route()
    async with several_clients(caddy.url, 3) as clients:
        for number in range(6):
            await backends.announce(f"a{number}")
        for client in clients:
            await client.until_served_by(*backends.running, count=40)
            client.failures.clear()
        for number in range(6):
            await backends.replace(f"a{number}", f"b{number}")
        for client in clients:
            await client.until_served_by(*backends.running, count=40)
        assert accepted_failures(clients) == []


async def test_admin_address_can_be_a_unix_socket(env, caddy, tmp_path):
    socket = tmp_path / "admin.sock"
    caddy.config["admin"]["listen"] = f"unix/{socket}"
    await caddy.start()
    await env.announce("a")
    router = await caddy.route(f"--admin=unix://{socket}", "--id=nobody")
    await router.wait_line(
        "Caddy refused GET .*: unknown object ID 'nobody'; the reverse_proxy handler .*@id"
    )
    await caddy.route(f"--admin=unix://{socket}")
    async with sending_requests(caddy.url) as traffic:
        await traffic.until_served_by("a")
    router = await caddy.route(f"--admin=unix://{socket}", "--service=other")
    await router.wait_line('"dynamic_upstreams" must look up srv _other._tcp.ZONE, not srv')
