"""Sends GET and POST requests through every proxy while routes, versions, splits, drains and zones change.

- No request reaches an instance that is a candidate neither before nor after the change in progress.
- No request fails or is held if its URL has a candidate both before and after that change.
- While the only instance of a path restarts, no instance of a covering route gets its requests.
- After each change, new sessions are distributed as the split and the zones require.
- A session stays on its instance, on every route of the host for which that instance is a candidate.

ABILITIES names the proxies that cannot meet a part of this.
"""

import contextlib
import math
from dataclasses import dataclass

import aiohttp
import pytest

from kvstore.client import Client
from tests.integration.routing.changes.history import History
from tests.integration.routing.changes.model import LOCAL_ZONE
from tests.integration.routing.changes.publisher import Publisher
from tests.integration.routing.changes.traffic import Traffic
from tests.support.routing.site_proxies import SITE_PROXIES

STORES = ("kvstore",)
NO_ZONES = math.inf


@dataclass(frozen=True)
class Abilities:
    """The documented differences between the proxies."""

    has_sessions: bool = False
    has_weights: bool = True
    min_local_share: float = 0  # see Site.shares()
    holds_requests: bool = False  # whether a request without a candidate waits
    # If this is false, the client repeats a request whose connection closes, like a browser.
    keeps_connections: bool = True


# The shipped configurations of HAProxy, nginx, Traefik and Envoy set no session cookie.
ABILITIES = {
    # The built-in proxy leaves its zone if that has less than half the weight of an average zone.
    "builtin": Abilities(has_sessions=True, holds_requests=True, min_local_share=0.25),
    "haproxy": Abilities(),
    # A reload of nginx or Caddy closes idle connections, even if a request is on its way.
    "nginx": Abilities(keeps_connections=False),
    # Caddy ignores the weights of SRV records, so only splits of 0% and 100% hold. The DNS router prefers no zone.
    "caddy": Abilities(
        has_sessions=True, has_weights=False, min_local_share=NO_ZONES, keeps_connections=False
    ),
    # `kvctl route traefik` has no --zone, because all Traefik processes read the same keys.
    "traefik": Abilities(min_local_share=NO_ZONES),
    "envoy": Abilities(),
}
OPTIONS = {
    # A request that is wrongly held never completes, so the test need not measure durations.
    "builtin": {"flags": ("--hold=1h", f"--zone={LOCAL_ZONE}")},
    "haproxy": {"zone": LOCAL_ZONE},
    "nginx": {"zone": LOCAL_ZONE},
    "caddy": {"more": "https://localhost {\nimport site\n}\n"},  # one certificate for all requests
    "traefik": {},
    "envoy": {"zone": LOCAL_ZONE},
}
HISTORIES = [
    # With this seed, one round has a move, a drop, a split, a drain and a zone that each redirect requests.
    pytest.param(9, 1, marks=pytest.mark.slow),
    *(pytest.param(seed, 3, marks=pytest.mark.deep) for seed in (2, 3)),
]


@pytest.mark.parametrize("name", SITE_PROXIES)
@pytest.mark.parametrize(("seed", "rounds"), HISTORIES)
async def test_requests_reach_exactly_the_candidates_during_changes(env, tmp_path, name, seed, rounds):
    async with (
        Client(env.endpoint) as client,
        contextlib.AsyncExitStack() as servers,
        aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as http,
    ):
        for prefix in ("/kvstore/", "traefik"):
            await client.delete(prefix, prefix=True)
        proxy = await SITE_PROXIES[name](env, tmp_path, **OPTIONS[name])
        publisher = Publisher(servers, client, (await client.lease_grant(3600)).id)
        traffic = Traffic(http, proxy.url, ABILITIES[name], seed)
        for description, site in History(seed).steps(rounds):
            print(description)  # pytest shows the history if the test fails.
            if not ABILITIES[name].holds_requests:
                site.held = ()
            await traffic.follow(publisher, site)
    assert bool(traffic.kept_session_count) == ABILITIES[name].has_sessions
