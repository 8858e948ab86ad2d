"""A change of a password ends that user's open streams, with both kinds of token and on every transport."""

import asyncio
import json
from base64 import b64encode

import aiohttp
import pytest

from kvstore.client import Client, errors
from tools.launcher.cluster import running_cluster

pytestmark = pytest.mark.slow

LIMIT_S = 20.0
WATCH = {"create_request": {"key": b64encode(b"k").decode()}}


@pytest.fixture(params=["simple", "jwt"])
async def root(request, tmp_path):
    """Yields a client of root. The users root and ann have the password "old" and all permissions."""
    (tmp_path / "secret").write_text("s" * 32)
    tokens = "simple" if request.param == "simple" else f"jwt,sign-method=HS256,priv-key={tmp_path}/secret"
    with running_cluster(flags=["--bcrypt-cost=4", f"--auth-token={tokens}"]) as cluster:
        async with Client(cluster.endpoints, user="root", password="old") as client:
            for user in ("root", "ann"):
                await client.user_add(user, "old")
                await client.user_grant_role(user, "root")
            await client.auth_enable()
            yield client


def endpoint_of(client):
    return client.caller.choice.endpoints[0].target


async def test_streams_of_the_user_end_and_those_of_others_continue(root):
    url = f"http://{endpoint_of(root)}/v3"
    async with (
        Client(endpoint_of(root), user="ann", password="old") as ann,
        ann.watch("k") as watch,
        root.watch("k") as other_watch,
        aiohttp.ClientSession() as session,
        asyncio.timeout(LIMIT_S),
    ):
        await watch.created()
        await other_watch.created()
        headers = {"Authorization": ann.caller.token}
        async with (
            session.post(f"{url}/watch", json=WATCH, headers=headers) as chunked,
            session.ws_connect(f"{url}/watch", headers=headers) as socket,
            session.ws_connect(f"{url}/overview/watch", headers=headers) as overview,
        ):
            await socket.send_json(WATCH)
            await overview.send_json({})
            assert json.loads(await chunked.content.readline())["result"]["created"]
            assert (await socket.receive_json())["result"]["created"]
            assert (await overview.receive_json())["result"]["members"]

            await ann.user_change_password("ann", "new")  # She gets the response to her own change.
            await root.put("k", "secret")

            assert "invalid auth token" in json.loads(await chunked.read())["error"]["message"]
            (ending,) = [message.data async for message in socket]
            assert "invalid auth token" in ending
            assert "invalid auth token" in [message.data async for message in overview][-1]
        with pytest.raises(errors.AuthenticationFailed):
            await watch.next(LIMIT_S)
        assert (await other_watch.next(LIMIT_S)).events


async def test_client_that_knows_the_password_resumes(root):
    async with (
        Client(endpoint_of(root), user="ann", password="old") as ann,
        ann.watch("k") as watch,
        ann.lease(2) as lease,
        asyncio.timeout(LIMIT_S),
    ):
        await watch.created()
        await root.user_change_password("ann", "old")
        # A lease that is granted later with the same TTL expires only after the first lease has needed renewals.
        await root.put("k", "v", lease=(await root.lease_grant(2)).id)
        events = []
        while len(events) < 2:
            events += (await watch.next(LIMIT_S)).events
        assert [event.type for event in events] == ["PUT", "DELETE"]
        assert not lease.is_lost and (await root.lease_time_to_live(lease.id)).ttl_s >= 0
