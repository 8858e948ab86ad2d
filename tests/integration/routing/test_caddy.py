"""Real Caddy, whose list of upstreams is updated through its admin API; and what both ways have in common."""

import re

import pytest

from tests.support.routing.clients import sending_requests, several_clients
from tools.launcher.proxies import Caddy

STORES = ("kvstore",)  # what follows the store is tested with both elsewhere


@pytest.fixture
def caddy(env, tmp_path):
    return Caddy(env, tmp_path)


def taken_and_failed(clients):
    """Caddy opens its port anew for each change, and the kernel resets connections that it has not accepted by then:
    while they are made or, with a request on them already, later. What Caddy has read it answers, or closes without a
    reset."""
    failures = [failure for one in clients for failure in one.failures]
    return [each for each in failures if not re.search(r"(ConnectionResetError|ClientOSError)\(104,", each)]


async def test_restarted_caddy_gets_its_upstreams_again(env, caddy):
    caddy.use_static_upstreams()
    await env.announce("a")
    router = await caddy.route()
    await router.wait_line(f"warning: Caddy at {caddy.admin} cannot be reached: .*; trying again")
    for _ in range(2):
        running = await caddy.start()
        async with sending_requests(caddy.url) as answers:
            await answers.until_served_by("a")
        await running.kill()
    await router.wait_line("Caddy can be updated again")


async def test_rolling_replacement_fails_no_request_accepted_by_caddy(caddy, backends):
    caddy.use_static_upstreams()
    await caddy.start()
    await caddy.route()
    async with several_clients(caddy.url, 3) as clients:
        for number in range(6):
            await backends.announce(f"a{number}")
        for one in clients:
            await one.until_served_by(*backends.running, count=40)
            one.failures.clear()
        for number in range(6):
            await backends.replace(f"a{number}", f"b{number}")
        for one in clients:
            await one.until_served_by(*backends.running, count=40)
        assert taken_and_failed(clients) == []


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
    async with sending_requests(caddy.url) as answers:
        await answers.until_served_by("a")
    router = await caddy.route(f"--admin=unix://{socket}", "--service=other")
    await router.wait_line('"dynamic_upstreams" must look up srv _other._tcp.ZONE, not srv')
