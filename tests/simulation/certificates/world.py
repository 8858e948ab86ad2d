"""Several proxies' issuers, their store, DNS and two CAs, on an event loop with virtual time."""

import asyncio
import selectors
from types import SimpleNamespace

from kvstore.services.certificates.feed import CertificateFeed, Mirror
from kvstore.services.certificates.issuer import Issuer
from kvstore.services.certificates.records import Site
from kvstore.services.certificates.schedule import DAY, Cause, Observation
from kvstore.services.certificates.worker_process import AuthorityError
from tests.simulation.certificates.authority import Authority
from tests.simulation.certificates.store import Store

HERE = "192.0.2.1"


class SkippingSelector(selectors.SelectSelector):
    now_s = 0.0

    def select(self, timeout=None):
        self.now_s += timeout + 1e-6  # The excess outweighs rounding errors.
        return []


async def misconfigured(method, *arguments):
    raise AuthorityError("the CA is not trusted", cause=Cause.CONFIGURATION)


class World:
    def __init__(self):
        self._selector = SkippingSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        self._loop.time = lambda: self._selector.now_s
        self._tasks = []
        self.store = Store()
        self.authorities = {
            "long": Authority(self, 90 * DAY, True),
            "short": Authority(self, 10 * DAY, False),
        }
        self.configured = "long"
        self.dns = {}  # the address of each routed name
        self.blocked = set()  # names that the CA cannot reach, for a reason that the proxies cannot see
        self.can_reach_itself = True
        self.proxies = {}
        self.plans = 0  # how often an issuer has looked at a name

    @property
    def ca(self):
        return self.authorities[self.configured]

    @property
    def records(self):
        return self.proxies[0].mirror.records

    def now_ms(self):
        return 20_000 * DAY + int(self._selector.now_s * 1000)

    def run(self, duration_ms):
        self._loop.run_until_complete(asyncio.sleep(duration_ms / 1000))

    def start(self, number, is_misconfigured=False):
        """Starts a proxy, after killing the previous one with this number."""
        if old := self.proxies.get(number):
            old.task.cancel()
            self.store.feeds.remove(old.feed)
        mirror, worker = Mirror(), SimpleNamespace(call=misconfigured) if is_misconfigured else self.ca
        feed = CertificateFeed(self.store, mirror)
        feed.load(list(self.store.kvs.values()), 0)
        self.store.feeds.append(feed)
        issuer = Issuer(
            mirror, worker, self.configured, "secret", self._not_before_ms, self.now_ms, self._probe
        )
        issuer.update_hosts(self.dns, ())
        self._tasks.append(self._loop.create_task(issuer.run(self.store)))
        self.proxies[number] = SimpleNamespace(mirror=mirror, feed=feed, issuer=issuer, task=self._tasks[-1])

    def route(self, name, address=HERE):
        self.dns[name] = address
        for proxy in self.proxies.values():
            proxy.issuer.update_hosts([name], [])

    def unroute(self, name):
        del self.dns[name]
        for proxy in self.proxies.values():
            proxy.issuer.update_hosts([], [name])

    def put(self, key, value):
        self._loop.call_soon(self.store.put, key, value)
        self.run(1)

    def site(self, name):
        return Site(name, self.configured)

    def unserved(self):
        """Returns the stored order of each routed name that lacks a valid certificate from the configured CA."""
        return {
            site.name: self.records.order(site).record
            for site in map(self.site, self.dns)
            if self.records.certificate(site).record.not_after_ms <= self.now_ms()
        }

    def validates(self, name, challenge):
        return name not in self.blocked and self._responds(name, challenge)

    def close(self):
        for task in self._tasks:
            task.cancel()
        results = self._loop.run_until_complete(asyncio.gather(*self._tasks, return_exceptions=True))
        self._loop.close()
        assert [result for result in results if not isinstance(result, asyncio.CancelledError)] == []

    def _responds(self, name, challenge):
        stored = self.store.kvs.get(self.site(name).key("orders"))
        return bool(self.dns.get(name) == HERE and stored and f'"{challenge}"'.encode() in stored.value)

    async def _probe(self, name, challenge):
        result = Observation(
            self.dns.get(name, ""), self.can_reach_itself and self._responds(name, challenge)
        )
        await asyncio.sleep(0.05 if result.reached else 3)
        return result

    def _not_before_ms(self, name):
        self.plans += 1
        return 0
