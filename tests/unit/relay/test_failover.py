"""The gRPC proxy leaves a member only for a better one, where the tokens in use are still valid."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.client.endpoints import EndpointChoice, parse_endpoints
from kvstore.client.errors import NoLeader, NoUserName
from kvstore.relay import failover
from kvstore.relay.token_refresh import TokenRefresh

HANGS = object()


def client_of(*outcomes):
    """Returns a client of the members a, b and c, each of which responds, hangs or raises its outcome."""
    choice, requests = EndpointChoice(parse_endpoints("a,b,c")), []

    async def attempt(endpoint, question, timeout_s):
        requests.append((endpoint.name, question.metadata))
        if (outcome := outcomes[choice.endpoints.index(endpoint)]) is HANGS:
            await asyncio.Event().wait()
        elif outcome:
            raise outcome

    caller = SimpleNamespace(
        choice=choice, order=lambda: choice.order(0), attempt=attempt, settings=SimpleNamespace(timeout_s=1)
    )
    return SimpleNamespace(caller=caller, requests=requests)


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ((None, None, None), "a"),
        ((NoUserName, None, None), "a"),
        ((NoLeader, NoLeader, NoLeader), "a"),
        ((HANGS, HANGS, None), "c"),
        ((NoLeader, NoUserName, HANGS), "b"),
    ],
)
async def test_a_member_has_failed_only_if_another_does_better(outcomes, expected, monkeypatch):
    monkeypatch.setattr(failover, "LATE_S", 0.001)
    client = client_of(*outcomes)
    assert await failover.Failover(client).has_failed(client.caller.choice.pinned) == (expected != "a")
    assert client.caller.order()[0].name == expected


async def test_a_token_is_refreshed_on_the_other_members_only_after_it_was_used():
    client = client_of(None, NoLeader, None)
    tokens = TokenRefresh(client)
    for token in ("t", "t", ""):
        tokens.used(token)
    for now in range(2):
        await tokens.refresh(now)
    assert client.requests == [(name, (("token", "t"),)) for name in "bc"]
