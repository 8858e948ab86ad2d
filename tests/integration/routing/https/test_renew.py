"""`kvctl services renew` obtains a certificate, or fails with the reason."""

import asyncio
import json
import time

import pytest

from kvstore.catalog import instance
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.cli.commands.services import renew
from kvstore.client.sync import Client
from kvstore.services.certificates.records import ROOT, Account, Certificate, Order, encode
from tests.support.programs import run_kvctl
from tests.support.routing.sites import site
from tools.launcher.certificates import Authority
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until

HOUR_MS = 3_600_000


def kvctl(endpoint, line, *, fails=False):
    status, output, errors = run_kvctl([f"--endpoints={endpoint}", *line.split()])
    assert bool(status) == fails, errors
    return (errors if fails else output).decode()


@pytest.mark.slow
async def test_a_name_is_retried_and_renewed(world):
    async def run(flags="", **expected):
        return await asyncio.to_thread(
            kvctl, world.env.endpoint, f"services renew shop.example {flags}", **expected
        )

    world.pebble.resolve("shop.example", "127.0.0.2")
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.program.wait_line("shop.example: cannot obtain a certificate")
        world.pebble.resolve("shop.example", "127.0.0.3")
        errors = await run(fails=True)
        assert (
            "127.0.0.3" in errors and "check the DNS record" in errors and "shop.example: waiting" in errors
        )
        world.pebble.resolve("shop.example", "")
        assert "the new certificate expires" in await run()
        first = await proxy.until_served("shop.example")
        assert json.loads(await run("-wjson"))["expires"]

        async def is_replaced():
            serial = await proxy.serial("shop.example")
            assert serial
            return serial != first

        await until(is_replaced, "the new certificate")
        assert world.pebble.issued_count == 2


@pytest.mark.deep
async def test_a_supplied_certificate_is_replaced_once_no_proxy_has_its_files(world):
    pair = Authority(world.folder).issue("shop", hosts=["shop.example"])
    arguments = (kvctl, world.env.endpoint, "services renew shop.example --replace-supplied")
    supplier = await world.proxy(f"--tls-cert={pair.cert}", f"--tls-key={pair.key}").start()
    async with site(world.client, "shop", ["shop.example"]):
        await until(lambda: world.client.value(f"{ROOT}supplied/shop.example"), "the supplied certificate")
        assert "still supplies" in await asyncio.to_thread(*arguments, fails=True)
        await supplier.program.stop()
        proxy = await world.proxy(*world.pebble.flags).start()
        assert "the new certificate" in await asyncio.to_thread(*arguments)
        await proxy.until_served("shop.example")
        assert world.pebble.issued_count == 1


@pytest.mark.slow
def test_every_obstacle_is_explained(monkeypatch):
    monkeypatch.setattr(renew, "UNATTENDED_MS", 300)
    now_ms = time.time_ns() // 10**6
    with running_cluster(flags=("--bcrypt-cost", "4")) as cluster, Client(cluster.endpoints[0]) as client:
        [endpoint] = cluster.endpoints

        def failure(words):
            return kvctl(endpoint, f"services renew {words}", fails=True)

        for route in ("shop.example", "own.example", "typo.example", "*.apps.example", "localhost"):
            client.put(claim_key("web", parse_route(route)), CLAIM_VALUE)
        client.put(claim_key("nas", parse_route("nas.lan")), CLAIM_VALUE)
        nas = instance.Instance("nas", "1", "127.0.0.1:1", routes=("nas.lan",), plain_http=True)
        client.put(nas.key, instance.encode(nas))
        assert "no proxy orders" in failure("shop.example")
        for key, record in {
            "accounts/ca": Account(),
            "supplied/own.example": Certificate("PEM", not_before_ms=now_ms, not_after_ms=now_ms + HOUR_MS),
            "orders/typo.example/ca": Order(
                error="NXDOMAIN", rejected_ms=(now_ms,) * 5, retry_ms=now_ms + HOUR_MS
            ),
        }.items():
            client.put(ROOT + key, encode(record))
        assert "for nas.lan" not in (table := kvctl(endpoint, "services routes"))
        assert "for shop.example: the name is queued" in table and "a wildcard needs" in table
        for words, reason in {
            "": "expected either",
            "shop.example --lost-secret --yes": "expected either",
            "--lost-secret": "add --yes",
            "other.example": "no route has the host",
            "*.apps.example": "wildcard",
            "a.apps.example": "wildcard",
            "localhost": "plain HTTP",
            "nas.lan": "plain HTTP",
            "own.example": "supplied certificate",
            "shop.example --replace-supplied": "no certificate is supplied",
            "typo.example": "limits allow no order",
            "shop.example": "no proxy orders",
        }.items():
            assert reason in failure(words), words
        limited = Order(error="rateLimited: too many", cause="name", retry_ms=now_ms + HOUR_MS)
        client.put(f"{ROOT}orders/typo.example/ca", encode(limited))
        assert "limits allow no order" in failure("typo.example")
        client.put(f"{ROOT}locks/other.example/ca", "")
        assert "timed out while queued" in failure("shop.example --timeout=600ms")
        client.put(
            f"{ROOT}accounts/ca",
            encode(Account(error="too many", cause="account", retry_ms=now_ms + HOUR_MS)),
        )
        assert "too many; all orders of the ACME account are paused" in failure("shop.example")

        for line in ("add root:r", "grant-role root root", "add ada:a --preset router"):
            kvctl(endpoint, f"user {line}")
        kvctl(endpoint, "auth enable")
        for words in ("shop.example", "--lost-secret --yes"):
            assert "preset `proxy`" in failure(f"{words} --user=ada:a")
        kvctl(endpoint, "services renew --lost-secret --yes --user=root:r")
        keys = kvctl(endpoint, "get /kvstore/ --prefix --keys-only --user=root:r")
        assert ROOT not in keys and "shop.example" in keys
