"""Tests with generated histories which certificate proxies serve, and that they stop writing to the store."""

import random
from dataclasses import replace

import pytest

from kvstore.catalog.instance import Instance
from kvstore.catalog.routes import Claim, RouteTable, parse_route
from kvstore.services.certificates.plain_hosts import PlainHosts, is_plain_host
from kvstore.services.certificates.records import Certificate, Records, Site, encode, supplied_key
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.selection import ServedCertificates, dump
from kvstore.services.certificates.supplied import Offer
from tests.support.depth import scaled

SECRET, HOST, DAY = Secret("ab" * 32), "shop.example", 86_400_000
AUTHORITIES = ("production", "staging")


def certificate(chain, start_ms):
    return Certificate(chain, "key", SECRET.id, start_ms, start_ms + 90 * DAY, start_ms)


class History:
    """Three proxies that share a store."""

    def __init__(self, seed):
        self.random, self.now_ms = random.Random(seed), 1000 * DAY
        self.store, self.backup, self.issued, self.offers = Records(), {}, {}, {}
        self.proxies = [self.new_proxy() for _ in range(3)]

    def new_proxy(self):
        return ServedCertificates(SECRET, self.random.choice(AUTHORITIES), lambda: self.now_ms)

    def put(self, key, record):
        self.store.put(key, encode(record), 1)
        for proxy in self.proxies:
            proxy.update(self.store, [HOST])

    def served(self, proxy):
        return next((found for _, found in proxy.records.candidates(HOST, self.now_ms)), Certificate())

    def change(self, label):
        index = self.random.randrange(3)
        match self.random.choice(["issue", "file", "restart", "backup", "restore", "empty"]):
            case "issue":
                authority = self.random.choice(AUTHORITIES)
                self.issued[authority] = certificate(label, self.now_ms)
                self.put(Site(HOST, authority).key("issued"), self.issued[authority])
            case "file":
                own = certificate(label, self.now_ms + self.random.randint(-100, 20) * DAY)
                self.offers[index] = Offer(own)
                self.proxies[index].set_files({HOST: own})
                self.settle()
                if own.not_before_ms <= self.now_ms < own.not_after_ms - 15 * DAY:
                    assert self.store.supplied[HOST].record.chain == label
            case "restart":  # with any CA, and without files
                saved = dump(self.proxies[index].snapshot())
                self.offers.pop(index, None)
                self.proxies[index] = self.new_proxy()
                self.proxies[index].restore(saved)
                self.proxies[index].update(self.store)
            case "backup":
                self.backup = dump(self.store)
            case loss:
                self.store = Records()
                for key, value in self.backup.items() if loss == "restore" else ():
                    self.store.put(key.encode(), value.encode(), 1)
                for proxy in self.proxies:
                    proxy.update(self.store)
        self.settle()

    def settle(self):
        for _ in range(4):
            writes = 0
            for proxy in self.proxies:
                for site in sorted(proxy.lost):
                    self.put(site.key("issued"), proxy.lost_certificate(site))
                    writes += 1
            for offer in self.offers.values():
                stored, _ = self.store.supplied.get(HOST, (Certificate(), 0))
                if record := offer.replacement(stored, self.now_ms):
                    self.put(supplied_key(HOST), record)
                    offer.written(record, stored)
                    writes += 1
            if not writes:
                return
        pytest.fail("the proxies keep overwriting each other")


@pytest.mark.parametrize("seed", range(scaled(40)))
def test_the_configuration_decides_and_no_certificate_is_given_up_without_a_replacement(seed):
    history = History(seed)
    for step in range(100):
        history.now_ms = now_ms = history.now_ms + history.random.choice([1000, DAY, 20 * DAY])
        history.settle()
        before = [history.served(proxy) for proxy in history.proxies]
        history.change(f"chain {step}")
        issued = {name: found for name, found in history.issued.items() if found.is_valid(now_ms)}
        for authority, latest in issued.items():
            assert history.store.certificate(Site(HOST, authority)).record == latest
        for index, proxy in enumerate(history.proxies):
            served = history.served(proxy)
            assert served.is_valid(now_ms) or not before[index].is_valid(now_ms)
            supplied = [history.offers[index].certificate] if index in history.offers else []
            supplied += [stored.record for stored in history.store.supplied.values()]
            fresh = [
                found for found in supplied if found.not_before_ms <= now_ms < found.not_after_ms - 15 * DAY
            ]
            if fresh:
                assert served == fresh[0] and proxy.order_not_before_ms(HOST) > now_ms
            else:
                assert proxy.order_not_before_ms(HOST) <= now_ms + 3000
                if proxy.records.authority in issued:
                    assert served == issued[proxy.records.authority]


def test_a_proxy_yields_to_one_that_insists_on_the_more_recent_certificate():
    offer, recent = Offer(certificate("own", DAY)), certificate("recent", 2 * DAY)
    for _ in range(2):
        offer.written(offer.replacement(recent, 3 * DAY), recent)
    assert offer.replacement(recent, 3 * DAY) is None


def test_a_certificate_with_another_secret_is_neither_served_nor_overwritten():
    history, key = History(0), Site(HOST, "production").key("issued")
    history.put(key, own := certificate("own", history.now_ms))
    history.put(key, replace(own, chain="other", secret_id="another"))
    assert history.served(history.proxies[0]) == own and not history.proxies[0].lost
    assert history.store.secret_ids == {"another": 1}


def test_a_host_is_plain_only_if_all_its_services_and_instances_agree():
    secure = Instance("web", "a", "10.0.0.1:80")
    plain = replace(secure, plain_http=True)
    services = {"plain": [plain], "secure": [secure], "mixed": [plain, secure]}
    owners = {"nas.lan": "plain", "*.lan": "secure", "path.lan/a": "plain", "mixed.lan": "mixed"}
    routes = RouteTable(Claim(owner, parse_route(route), 0) for route, owner in owners.items())
    assert [host for host in [*routes.hosts, "unrouted"] if is_plain_host(host, routes, services)] == [
        "nas.lan"
    ]
    hosts = PlainHosts()
    assert hosts.update(routes, services, services.keys())
    assert not hosts.update(routes, {}, {"plain"}), "a restart of the service keeps the option"
    assert hosts.take_changes() == ({"*.lan", "path.lan", "mixed.lan"}, {"nas.lan"})
    assert hosts.update(routes, {"plain": [secure]}, {"plain"}) and "nas.lan" not in hosts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_patches_keep_a_saved_snapshot_up_to_date(seed):
    history, saved = History(seed), {}
    for step in range(100):
        history.now_ms += history.random.choice([1000, DAY, 20 * DAY])
        history.change(f"chain {step}")
        for proxy in history.proxies:
            patched = saved[proxy] | proxy.take_patch() if proxy in saved else dump(proxy.snapshot())
            saved[proxy] = {key: value for key, value in patched.items() if value is not None}
            assert saved[proxy] == dump(proxy.records)
