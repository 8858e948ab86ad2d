"""Sends requests during and after a step of a deployment, and finds what is worse on one build than on another."""

import asyncio
import itertools
import math
import time
from collections import Counter
from dataclasses import dataclass, field

import aiohttp

TIMEOUT_S = 4.0
WAIT_S = 1.5
"""A request waits if it times out, or takes this many seconds longer than on the old build."""
SETTLE_S = 1.5
"""Routers get this many seconds to apply a step, which is enough for several reloads."""
SAMPLES, SPLIT_SAMPLES = 6, 80
"""The number of requests for each URL after a step, without and with a traffic split."""
DEVIATIONS = 3
"""Shares differ if they are more than this many standard deviations apart, because some proxies choose at random."""


@dataclass
class Responses:
    """Counts the results of one kind of request: an instance's name, an error status, 0 (no response) or "timeout"."""

    results: Counter = field(default_factory=Counter)
    allowed: set = field(default_factory=set)
    slowest_s: float = 0.0
    has_split: bool = False
    left: set = field(default_factory=set)  # the instances that a session has left

    def __str__(self):
        return f"{dict(self.results)} within {self.slowest_s:.1f} s"


def symptoms(old, new):
    """Yields the ways in which the Responses `new` are worse than `old`, if those were correct and prompt."""
    if not old.results or old.results.keys() - old.allowed:
        return
    if wrong := new.results.keys() - new.allowed - {"timeout"}:
        yield "fails" if any(isinstance(result, int) for result in wrong) else "wrong-instance"
    elif "timeout" in new.results or new.slowest_s > old.slowest_s + WAIT_S:
        yield "waits"
    elif new.left and not old.left:
        yield "changes-session"
    elif new.has_split:
        total = new.results.total()
        for name, count in (old.results + new.results).items():
            deviation = math.sqrt(count * (1 - count / (2 * total)))
            if abs(new.results[name] - old.results[name]) > DEVIATIONS * deviation:
                yield "shares-differ"


class Visitors:
    """The clients of one deployment behind one proxy. If `is_sticky`, one of them keeps its cookies."""

    def __init__(self, session, proxy_url, deployment, is_sticky):
        self.session, self.proxy_url, self.deployment = session, proxy_url, deployment
        self.is_sticky, self.cookies, self.replicas = is_sticky, {}, {}

    async def _send(self, responses, method, url, cookies):
        host, _, path = url.partition("/")
        headers = {"Host": host, "Cookie": "; ".join(f"{name}={value}" for name, value in cookies.items())}
        tls = {"ssl": False, "server_hostname": "localhost"} if self.proxy_url.startswith("https") else {}
        started = time.monotonic()
        for _ in range(3):  # A reload of nginx or Caddy may close a connection. Browsers retry too.
            try:
                request = self.session.request(method, f"{self.proxy_url}/{path}", headers=headers, **tls)
                async with asyncio.timeout(TIMEOUT_S), request as response:
                    result = await response.text() if response.status == 200 else response.status
                    cookies.update({name: cookie.value for name, cookie in response.cookies.items()})
            except TimeoutError:
                result = "timeout"
            except aiohttp.ClientError:
                result = 0
                continue
            break
        responses.results[result] += 1
        responses.slowest_s = max(responses.slowest_s, time.monotonic() - started)
        return result

    async def _sample(self, url, is_new):
        after = Responses(allowed=self.deployment.servers(url), has_split=self.deployment.has_split)
        deadline = time.monotonic() + 20  # A new site may take long to appear on a busy host.
        while is_new and time.monotonic() < deadline:
            is_new = await self._send(Responses(), "GET", url, {}) not in after.allowed
            await asyncio.sleep(0.1)
        for _ in range(SPLIT_SAMPLES if after.has_split else SAMPLES):
            if await self._send(after, "GET", url, {}) == "timeout":
                break
        return after

    async def _browse(self):
        """Continues the session, which should stay on one replica of each version while that replica is ready."""
        responses = Responses()
        for url in self.deployment.urls * SAMPLES:
            responses.allowed |= (servers := self.deployment.servers(url))
            if (name := await self._send(responses, "GET", url, self.cookies)) not in servers:
                break
            for scope in (url, name.partition("-")[0]):
                responses.left |= {self.replicas.get(scope)} & servers - {name}
                self.replicas[scope] = name
        return responses

    async def observe(self, step):
        """Sends requests until the task `step` is done, and afterwards. Returns the Responses by request."""
        urls, servers, seen = self.deployment.urls, self.deployment.servers, {}
        during = {url: Responses(allowed=servers(url)) for url in urls if servers(url)}
        for url in itertools.takewhile(lambda _: not step.done(), itertools.cycle(during)):
            if servers(url):
                # Proxies hide fewer failures of POST than of GET.
                await self._send(during[url], "POST", url, {})
            await asyncio.sleep(self.deployment.pause_s)
        await step
        # Concurrent samples would take turns in a round robin, and distort each other's shares.
        for url in filter(servers, urls):
            after = seen[f"GET {url} after the step"] = await self._sample(url, is_new=url not in during)
            if url in during:
                during[url].allowed |= servers(url)
                # A build that is wrong afterwards must not count as correct because it applied the step late.
                during[url].results += after.results
                seen[f"POST {url} during the step, and GET after it,"] = during[url]
        if self.is_sticky:
            seen[f"a session on {', '.join(urls)}"] = await self._browse()
        return seen
