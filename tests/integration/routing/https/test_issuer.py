"""Runs issuers in the test's process, with a real store and a fake CA that can be paused at any step."""

import asyncio
import contextlib
from dataclasses import asdict

import pytest

from kvstore.client import Client
from kvstore.client.threads.cancellation import stop
from kvstore.services.certificates import attempt, issuer
from kvstore.services.certificates.feed import CertificateFeed, Mirror
from kvstore.services.certificates.records import ROOT, Certificate, Order, Site, decode, encode
from kvstore.services.certificates.schedule import DAY, HOUR
from kvstore.services.certificates.worker_process import AuthorityError, Progress
from tests.integration.routing.https.world import unresolved
from tools.launcher.waiting import until

STORES = ("kvstore",)
SHOP = Site("shop.example", "ca")
NOW_MS = 1000 * DAY


def certificate(chain, age_days=0, key=""):
    """Returns a certificate with a lifetime of 90 days."""
    start_ms = NOW_MS - age_days * DAY
    return Certificate(chain, key, "secret", start_ms, start_ms + 90 * DAY, start_ms)


class FakeAuthority:
    """A worker whose certificates have the URL of their order as their chain."""

    def __init__(self):
        self.orders = {}  # the status of each order, by URL
        self.certified_keys = {}  # by the URL of the order
        self.error = None  # raised instead of validating a challenge
        self.pause_after = ""  # the next call of this method takes effect, and then waits for `resumed`
        self.paused, self.resumed = asyncio.Event(), asyncio.Event()
        self._key_count = 0

    async def call(self, method, *arguments):
        result = getattr(self, method)(*arguments)
        if method == self.pause_after:
            self.pause_after = ""
            self.paused.set()
            await self.resumed.wait()
        return result

    def new_key(self):
        self._key_count += 1
        return f"key {self._key_count}"

    def placeholder(self, name, key):
        return "self-signed"

    def register(self, key):
        return f"account of {key}"

    def new_order(self, account, name, replaces):
        url = f"order {len(self.orders) + 1}"
        self.orders[url] = "challenged"
        return url

    def progress(self, account, url):
        return Progress(self.orders[url], url, "token.thumbprint", 0)

    def answer(self, account, url):
        if self.error:
            raise self.error
        self.orders[url] = "ready"

    def finalize(self, account, url, name, key):
        self.orders[url], self.certified_keys[url] = "valid", key

    def download(self, account, url, key):
        return asdict(certificate(url, key=key))


@pytest.fixture
def authority():
    return FakeAuthority()


@pytest.fixture
async def client(store, monkeypatch):
    monkeypatch.setattr(issuer, "PAUSE_S", 0.01)
    monkeypatch.setattr(attempt, "FIRST_POLL_S", 0.001)
    monkeypatch.setattr(issuer, "LOCK_TTL_S", 600)  # Only the test may take a lock away.
    async with Client(store.endpoint) as connected:
        await connected.delete(ROOT, prefix=True)
        yield connected


@contextlib.asynccontextmanager
async def issuing(client, authority):
    """Runs an issuer for SHOP at the time NOW_MS."""
    mirror = Mirror()
    running = issuer.Issuer(
        mirror, authority, SHOP.authority, "secret", lambda host: 0, lambda: NOW_MS, unresolved
    )
    running.update_hosts([SHOP.name], ())
    async with contextlib.AsyncExitStack() as stack:
        for work in (CertificateFeed(client, mirror).run(), running.run(client)):
            stack.push_async_callback(stop, asyncio.create_task(work))
        yield


async def until_stored(client, kind, condition=lambda record: True):
    """Returns SHOP's Certificate or Order, once it exists and meets the condition."""

    async def matching():
        value = await client.value(SHOP.key("issued" if kind is Certificate else "orders"))
        return value and condition(record := decode(kind, value)) and record

    return await until(matching, f"the expected {kind.__name__}")


async def test_competing_issuers_place_one_order(client, authority):
    async with issuing(client, authority), issuing(client, authority), issuing(client, authority):
        await until_stored(client, Certificate)
    assert authority.orders == {"order 1": "valid"}


@pytest.mark.parametrize("step", ["progress", "answer", "finalize", "download"])
async def test_an_interrupted_order_is_resumed_with_its_key(client, authority, step):
    authority.pause_after = step
    async with issuing(client, authority):
        await until(authority.paused.is_set, step)
    await client.delete(SHOP.key("locks"))
    async with issuing(client, authority):
        stored = await until_stored(client, Certificate)
    assert authority.orders == {"order 1": "valid"}
    assert stored.key == authority.certified_keys["order 1"]


@pytest.mark.parametrize("step", ["new_order", "progress", "download"])
async def test_an_issuer_writes_nothing_after_another_has_taken_its_lock(client, authority, step, caplog):
    authority.pause_after = step
    async with client.lease(600) as other_lease, issuing(client, authority):
        await until(authority.paused.is_set, step)
        await client.put(SHOP.key("locks"), b"", lease=other_lease.id)
        before = await client.get(ROOT, prefix=True)
        caplog.set_level("INFO", issuer.log.name)
        authority.resumed.set()
        await until(lambda: "interrupted" in caplog.text or "obtained" in caplog.text, "the attempt's end")
        assert (await client.get(ROOT, prefix=True)).kvs == before.kvs


async def test_a_certificate_is_renewed_before_it_expires(client, authority):
    await client.put(SHOP.key("issued"), encode(certificate("old", age_days=61)))
    async with issuing(client, authority):
        renewed = await until_stored(client, Certificate, lambda stored: stored.chain != "old")
    assert renewed.chain == "order 1"


@pytest.mark.parametrize(("is_final", "url"), [(True, ""), (False, "order 1")], ids=["rejection", "outage"])
async def test_a_failed_renewal_keeps_the_certificate_and_backs_off(client, authority, is_final, url):
    old = encode(certificate("old", age_days=61))
    await client.put(SHOP.key("issued"), old)
    authority.error = AuthorityError("the reason", is_final, retry_after_ms=HOUR)
    async with issuing(client, authority):
        order = await until_stored(client, Order, lambda stored: stored.error)
    assert (order.url, order.error, order.retry_ms) == (url, "the reason", NOW_MS + HOUR)
    assert await client.value(SHOP.key("issued")) == old


async def test_a_challenge_that_stays_pending_with_an_error_is_a_rejection(client, authority):
    authority.progress = lambda account, url: Progress("challenged", url, "token.thumbprint", 0, "the reason")
    async with issuing(client, authority):
        order = await until_stored(client, Order, lambda stored: stored.error)
    assert (order.error, order.cause, order.rejections) == ("the reason", "name", 1)


async def test_a_lock_without_a_lease_is_taken_over(client, authority, monkeypatch):
    monkeypatch.setattr(issuer, "LOCK_CHECK_MS", 0)
    await client.put(SHOP.key("locks"), b"")
    async with issuing(client, authority):
        await until_stored(client, Certificate)


async def test_the_certificate_of_an_unrouted_site_is_deleted_only_after_its_expiry(client, authority):
    valid, expired = (Site(name, SHOP.authority).key("issued") for name in ("a.example", "b.example"))
    await client.put(valid, encode(certificate("valid", age_days=89)))
    await client.put(expired, encode(certificate("expired", age_days=91)))
    async with issuing(client, authority):
        # All deletions are sent concurrently with the first of the order's many writes.
        await until_stored(client, Certificate)
    assert [kv.key for kv in (await client.get(f"{ROOT}issued/", prefix=True)).kvs] == [
        valid,
        SHOP.key("issued"),
    ]
