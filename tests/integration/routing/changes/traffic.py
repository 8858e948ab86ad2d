"""Sends requests through a proxy, and checks each response against the model."""

import asyncio
import random
import time
from collections import Counter

import aiohttp

from tests.integration.routing.changes.history import URLS
from tests.integration.routing.changes.model import Site

TIMEOUT_S = 20
"""The seconds after which a request counts as held, or a change as never applied."""
HELD_PROBE_S = 0.02
"""The seconds after which the client abandons a request that the proxy is allowed to hold."""
PAUSE_S = 0.003
"""The seconds between requests during a change, which leave CPU time for the router."""
SAMPLES, TOLERANCE = 40, 2.5
"""Shares are measured with this many requests. Round robin may miss an instance's exact count by the tolerance."""


class Traffic:
    """One client with one connection, which therefore never returns to an older configuration of the proxy."""

    def __init__(self, http, proxy_url, abilities, seed):
        self._http, self._proxy_url, self._abilities = http, proxy_url, abilities
        self._rng = random.Random(seed)
        self._sites = [Site()]  # the states that the proxy may have: two during a change, and otherwise one
        self._cookies = {}  # the Cookie header of the first session, by host and replica
        self.kept_session_count = 0

    async def follow(self, publisher, site):
        """Publishes a change, and sends requests until the proxy has applied it."""
        (before,) = self._sites
        self._sites = [before, site]
        deadline = time.monotonic() + TIMEOUT_S
        write = asyncio.create_task(publisher.write(site))
        try:
            while (
                not write.done()
                or (await self._send("POST", publisher.marker_url))[0] != publisher.marker_name
            ):
                assert time.monotonic() < deadline, "the proxy has not applied the change"
                for url in URLS:
                    await self._visit(url, self._rng.choice([None, *self._sessions(url)]))
                    await asyncio.sleep(PAUSE_S)
        finally:
            await write
        for url in URLS:
            await self._settle(url, deadline)
        self._sites = [site]
        for url in URLS:
            for session in [None, *self._sessions(url)] if site.candidates(url) else [None]:
                await self._visit(url, session)

    async def _settle(self, url, deadline):
        """Sends requests until a URL shows the change, because a proxy may update the marker first."""
        old_shares, shares = (self._shares(site, url) for site in self._sites)
        while shares != old_shares and (mismatch := await self._compare_shares(url, shares)):
            assert time.monotonic() < deadline, mismatch
        old_names, names = (_candidate_names(site, url) for site in self._sites)
        for session in sorted((old_names ^ names).intersection(self._sessions(url))):
            while (await self._visit(url, session) == session) != (session in names):
                assert time.monotonic() < deadline, f"the session on {session} ignores the change of {url}"

    def _shares(self, site, url):
        return site.shares(url, self._abilities.min_local_share)

    def _sessions(self, url):
        return [name for host, name in self._cookies if url.startswith(f"{host}/")]

    async def _compare_shares(self, url, shares):
        """Returns how the distribution of new sessions differs from `shares`, or "" if it matches."""
        if not shares:
            name = await self._visit(url)
            return f"{url} has no candidate, but still reaches {name}" if name else ""
        counts = Counter([await self._visit(url) for _ in range(SAMPLES)])
        is_close = all(abs(counts[name] - SAMPLES * share) <= TOLERANCE for name, share in shares.items())
        if counts.keys() == shares.keys() and (is_close or not self._abilities.has_weights):
            return ""
        return f"{url} was served by {dict(counts)}, but the shares are {shares}"

    async def _visit(self, url, session=None):
        """Sends and checks a request, with the cookie of the replica `session` if one is given. Returns the name of
        the replica that responded, or None."""
        expected = [
            {session} if session in _candidate_names(site, url) else set(self._shares(site, url))
            for site in self._sites
        ]
        must_succeed, allowed, host = all(expected), set().union(*expected), url.partition("/")[0]
        # Without a candidate, Caddy would retry a GET for two seconds.
        method = self._rng.choice(["GET", "POST"]) if must_succeed else "POST"
        may_be_held = self._abilities.holds_requests and not expected[-1]
        name, detail = await self._send(
            method, url, self._cookies.get((host, session), ""), HELD_PROBE_S if may_be_held else TIMEOUT_S
        )
        request = f"{method} {url}" + (f" in a session on {session}" if session else "")
        if name is None:
            assert not must_succeed, f"{request} got {detail} instead of one of {sorted(allowed)}"
            return None
        assert name in allowed, f"{request} reached {name} instead of one of {sorted(allowed)}"
        self.kept_session_count += name == session
        if self._abilities.has_sessions and session is None:
            self._cookies.setdefault((host, name), detail)
        return name

    async def _send(self, method, url, cookie="", timeout_s=TIMEOUT_S, may_repeat=True):
        """Returns the replica's name and the cookies that were set, or None and a description of the failure."""
        host, _, path = url.partition("/")
        tls = {"ssl": False, "server_hostname": "localhost"} if self._proxy_url.startswith("https") else {}
        request = self._http.request(
            method,
            f"{self._proxy_url}/{path}",
            headers={"Host": host, "Cookie": cookie},
            data=b"order" if method == "POST" else None,
            **tls,
        )
        try:
            async with asyncio.timeout(timeout_s), request as response:
                text = await response.text()
        except TimeoutError:
            return None, "no response"
        except aiohttp.ClientConnectionError as error:
            if may_repeat and not self._abilities.keeps_connections:
                return await self._send(method, url, cookie, timeout_s, may_repeat=False)
            return None, repr(error)
        if response.status != 200:
            return None, f"{response.status} {text!r}"
        return text, "; ".join(f"{name}={morsel.value}" for name, morsel in response.cookies.items())


def _candidate_names(site, url):
    return {replica.name for replica in site.candidates(url)}
