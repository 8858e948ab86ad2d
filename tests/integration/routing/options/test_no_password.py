"""The route option no-password, over HTTP/1.1 and HTTP/2. unit/routing/test_exemptions.py has the rules."""

import aiohttp

from kvstore.catalog.access import Access
from tests.integration.routing.private.visits import ENTRIES, TEAM
from tests.support.routing.instances import echo, local_proxy


def exempting(*entries):
    return Access((), (ENTRIES[TEAM],), entries)


async def test_a_webhook_reaches_a_private_site_with_its_own_token(site, client):
    site.deploy(access=exempting("/hooks"))
    token = {"Authorization": "Bearer token"}
    response = await client.post("/hooks/pay?next=/../a", headers=token, content=b"paid")
    assert response.status_code == 200 and response.headers["Cache-Control"] == "private"
    assert site.application.received["Authorization"] == "Bearer token"
    for path in ("/", "/hooksx", "/hooks/%2e%2e/admin"):
        assert (await client.get(path, headers=token)).status_code == 401
    for path in ("/", "/hooks"):
        assert (await client.get(path, auth=tuple(TEAM.split(":")))).status_code == 200
        assert "Authorization" not in site.application.received


async def test_a_deployment_changes_the_option(site, client):
    async def exempt_paths():
        return [path for path in ("/old", "/both", "/new") if (await client.get(path)).status_code == 200]

    site.deploy("a", access=exempting("/both", "/old"))
    assert await exempt_paths() == ["/old", "/both"]
    site.deploy("b", access=exempting("/both", "/new"))
    assert await exempt_paths() == await exempt_paths() == ["/both"]
    site.local.drain("a")
    assert await exempt_paths() == ["/both", "/new"]
    site.deploy("b", access=exempting("127.0.0.0/8"))
    assert len(await exempt_paths()) == 3
    site.deploy("b", access=exempting())
    assert await exempt_paths() == []


async def test_a_websocket_is_closed_when_its_exemption_ends():
    async with local_proxy(echo) as local:
        address = local.instances["a"].address
        local.announce("a", address, access=exempting("/live"))
        async with local.client.ws_connect("/live") as websocket:
            local.announce("a", address, access=exempting())
            assert (await websocket.receive(10)).type is aiohttp.WSMsgType.CLOSE
