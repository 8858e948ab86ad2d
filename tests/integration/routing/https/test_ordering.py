"""Ordering and renewing certificates while proxies, the store and the CA fail.

An order is an ACME request for a certificate. The relay is a server in front of Pebble, the test CA (see world.py)."""

import asyncio
import base64
import contextlib
import itertools
import json
import random
import signal
import time
from collections import Counter

import pytest
from aiohttp import web

from kvstore.catalog.instance import format_time
from kvstore.services.certificates import issuer
from kvstore.services.certificates.feed import CertificateFeed, Mirror
from kvstore.services.certificates.records import ROOT, Site, authority_name
from kvstore.services.certificates.schedule import DAY, HOUR
from kvstore.services.certificates.secret import read_secret
from kvstore.services.certificates.worker_process import AuthoritySettings, WorkerProcess
from tests.integration.routing.https.world import running_world, unresolved
from tests.support.routing.sites import site
from tools.launcher.waiting import until


@pytest.mark.deep
@pytest.mark.parametrize("path", ["/sign-me-up", "/order-plz", "/chalZ/", "/finalize-order/", "/certZ/"])
async def test_another_proxy_finishes_the_order_of_one_that_was_killed(world, relay, path):
    first, killed = await world.proxy(*relay.flags).start(), asyncio.Event()
    await world.proxy().start()  # answers the challenge, and never orders

    async def kill(request):
        if request.path.startswith(path) and first.is_running:
            await first.program.kill()
            killed.set()

    relay.after = kill
    async with site(world.client, "shop", ["shop.example"]):
        await until(killed.is_set, "the request")
        second = await world.proxy(*relay.flags).start()
        await second.until_served("shop.example")
    # The CA may have sent its challenge to the proxy that was being killed.
    assert world.pebble.issued_count == 1 and world.pebble.failed_validations <= (path == "/chalZ/")


@pytest.mark.deep
async def test_a_proxy_that_lost_its_lock_while_paused_stores_nothing(world, relay):
    first, resumed = await world.proxy(*relay.flags).start(), asyncio.Event()

    async def take_over_order(request):
        if request.path == "/order-plz":
            relay.after = lambda request: asyncio.sleep(0)
            [lock] = (await world.client.get(f"{ROOT}locks/", prefix=True)).kvs
            await world.client.delete(lock.key)
            await (await world.proxy(*relay.flags).start()).until_served("shop.example")
            resumed.set()

    relay.after = take_over_order
    async with site(world.client, "shop", ["shop.example"]):
        await until(resumed.is_set, "the second proxy's certificate")
        await first.program.wait_line("its lock has expired")
        await first.until_served("shop.example")
    assert world.pebble.issued_count == 1


@pytest.mark.deep
async def test_the_error_of_a_name_that_points_elsewhere_is_shown_and_survives_restarts(world):
    world.pebble.resolve("typo.example", "127.0.0.2")
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["typo.example", "shop.example"]):
        await proxy.program.wait_line("typo.example: cannot obtain a certificate: connection: .*127.0.0.2")
        await proxy.until_served("shop.example")
        await until(
            lambda: sum("cannot obtain" in line for line in proxy.program.lines) == 2, "the first retry"
        )
        await proxy.program.kill()
        for running_proxy in (await proxy.start(), await world.proxy(*world.pebble.flags).start()):
            status = (await running_proxy.status())["certificates"]["typo.example"]
            assert "127.0.0.2" in status["error"] and status["next_attempt"] and not status["expires"]
        metrics = await proxy.status("/metrics")
        assert 'kvstore_route_certificate_error{error="connection: ' in metrics
        assert 'kvstore_route_certificate_expiry_timestamp_seconds{host="typo.example"} 0.0' in metrics
        await asyncio.sleep(2)
        assert world.pebble.failed_validations == 2

        world.pebble.resolve("typo.example", "")
        # Scripts may delete the order to retry immediately.
        await world.client.delete(f"{ROOT}orders/typo.example/", prefix=True)
        await proxy.until_served("typo.example")
        assert (await proxy.status())["certificates"]["typo.example"]["error"] is None


@pytest.mark.deep
async def test_an_outage_and_a_rate_limit_of_the_ca_postpone_the_order(world, relay):
    problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many\nnew orders"}
    responses = [
        web.Response(status=503),
        web.json_response(problem, status=429, headers={"Retry-After": "7200"}),
    ]

    async def interfere(request):
        return responses.pop(0) if request.path == "/order-plz" else None

    relay.before = interfere
    proxy = await world.proxy(*relay.flags).start()
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.program.wait_line("responded with HTTP status 503")
        await proxy.program.wait_line("rateLimited: too many new orders")
    [(order, _)] = (await world.records()).orders["shop.example"].values()
    assert order.rejections == 0 and order.retry_ms - order.updated_ms == pytest.approx(2 * HOUR, abs=1000)


@pytest.mark.slow
async def test_an_unreachable_or_untrusted_ca_is_named(world):
    email, directory, _ = world.pebble.flags
    proxy = await world.proxy(email, directory).start()
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.program.wait_line(
            "cannot connect to 127.0.0.1:.*: unable to get local issuer certificate"
        )
        world.pebble.process.kill()
        await proxy.program.wait_line("cannot connect to 127.0.0.1:.*: Connection refused")


@pytest.mark.slow
async def test_a_certificate_is_renewed_when_the_ca_suggests_it(world, relay):
    now_ms = time.time_ns() // 10**6
    relay.window = format_time(now_ms + 10 * DAY), format_time(now_ms + 11 * DAY)
    proxy = await world.proxy(*relay.flags).start()
    name = Site("shop.example", authority_name(f"{relay.url}/dir"))

    async def suggested_renewal_ms():
        return (await world.records()).order(name).record.renew_ms

    async with site(world.client, "shop", ["shop.example"]):
        serial = await proxy.until_served("shop.example")
        assert 10 * DAY <= await until(suggested_renewal_ms, "the renewal time") - now_ms <= 11 * DAY
        [renewal_id] = [path.rpartition("/")[2] for path, _ in relay.requests if path.startswith("/renewal/")]
        assert int.from_bytes(base64.urlsafe_b64decode(renewal_id.partition(".")[2] + "==")) == serial

        # A CA moves the renewal window into the past when it is about to revoke a certificate.
        relay.window = format_time(now_ms - 2 * DAY), format_time(now_ms - DAY)
        await world.client.delete(name.key("orders"))  # forces a new check of the renewal window
        await until(lambda: world.pebble.issued_count == 2, proxy.program.tail)
        await until(suggested_renewal_ms, "the check of the new certificate")
        await asyncio.sleep(2)
    assert world.pebble.issued_count == 2, "a CA that always asks for a renewal must not cause a loop"
    payloads = [json.loads(body)["payload"] for path, body in relay.requests if path == "/order-plz"]
    orders = [json.loads(base64.urlsafe_b64decode(payload + "==")) for payload in payloads]
    # A request is repeated if Pebble rejects its nonce.
    assert [order.get("replaces") for order, _ in itertools.groupby(orders)] == [None, renewal_id]
    assert world.pebble.count("Added order") == 2


@pytest.mark.deep
async def test_an_invalid_name_stays_within_the_rate_limit_for_a_week_and_delays_no_other(world, monkeypatch):
    """Three issuers share a simulated clock. One issuer is restarted each time the clock advances."""
    monkeypatch.setattr(issuer, "PAUSE_S", 0.01)
    world.pebble.resolve("typo.example", "127.0.0.2")
    await world.proxy().start()
    secret, pebble, rng = read_secret(str(world.folder / "secret")), world.pebble, random.Random(1)
    worker = WorkerProcess(
        AuthoritySettings(pebble.directory_url, "a@shop.example", str(pebble.server_ca)), secret
    )
    now_ms = start_ms = time.time_ns() // 10**6
    hosts, typo, failure_times_ms = ["typo.example"], Site("typo.example", "pebble"), []

    def start():
        mirror = Mirror()
        new_issuer = issuer.Issuer(
            mirror, worker, "pebble", secret.id, lambda host: 0, lambda: now_ms, unresolved
        )
        new_issuer.update_hosts(hosts, ())
        return new_issuer, asyncio.gather(
            CertificateFeed(world.client, mirror).run(), new_issuer.run(world.client)
        )

    async def settled_order():
        """Returns the order of the invalid name once no issuer has work left at this time, and otherwise False."""
        records = await world.records()
        order = records.order(typo).record
        return (
            not records.locks and order.retry_ms > now_ms and len(records.issued) == len(hosts) - 1 and order
        )

    issuers, worker_task = [start() for _ in range(3)], asyncio.create_task(worker.run())
    try:
        while now_ms < start_ms + 7 * DAY:
            order = await until(settled_order, f"the attempts at {format_time(now_ms)}")
            failure_times_ms += [now_ms] * (pebble.failed_validations - len(failure_times_ms))
            now_ms = rng.choice([order.retry_ms, rng.randrange(now_ms, order.retry_ms)])
            hosts.append(f"site{len(hosts)}.example")  # must be issued before the clock advances again
            issuers.pop(0)[1].cancel()
            issuers.append(start())
            for running_issuer, _ in issuers:
                running_issuer.update_hosts(hosts[-1:], ())
    finally:
        tasks = [worker_task, *(task for _, task in issuers)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    assert 10 <= len(failure_times_ms) <= 15
    assert max(sum(first <= at < first + HOUR for at in failure_times_ms) for first in failure_times_ms) == 3


@pytest.mark.deep
@pytest.mark.timeout(400)
async def test_three_hosts_serve_fifty_sites_through_failures_renewals_and_deployments(tmp_path):
    hosts, outcomes = [f"site{number}.example" for number in range(50)], Counter()

    async def visit(proxy):
        for host in itertools.cycle(hosts):
            try:
                response = await proxy.get(host)
                outcomes["ok" if response.endswith(f"{host} /") else f"{host}: {response!r}"] += 1
            except OSError as error:
                outcomes[f"{host}: {error!r}"] += 1
            await asyncio.sleep(0.01)

    async with running_world(tmp_path, size=3, validity_s=90) as world, contextlib.AsyncExitStack() as stack:
        proxies = [await world.proxy(*world.pebble.flags).start() for _ in range(3)]

        async def deploy(host):
            container = await stack.enter_async_context(contextlib.AsyncExitStack())
            await container.enter_async_context(site(world.client, host, [host]))
            return container

        async def ordering_proxy():
            """Pauses and returns a proxy that has stored an unfinished order, once some certificates are issued."""
            for proxy in proxies if world.pebble.issued_count >= 5 else ():
                proxy.program.signal(signal.SIGSTOP)
                records, log = await world.records(), "\n".join(proxy.program.lines)
                for lock in records.locks:
                    if records.order(lock).record.url and f" {lock.name}: ordering a" in log:
                        return proxy
                proxy.program.signal(signal.SIGCONT)

        deployments = asyncio.gather(*map(deploy, hosts))
        victim = await until(ordering_proxy, "an order in progress", 60)
        program, victim.program = victim.program, None  # DNS stops pointing at the host.
        await program.kill()
        containers, survivors = await deployments, [proxy for proxy in proxies if proxy is not victim]
        serials = {host: await survivors[0].until_served(host) for host in hosts}
        assert serials == {host: await survivors[1].until_served(host) for host in hosts}
        assert any("resuming the order" in line for proxy in survivors for line in proxy.program.lines)
        assert world.pebble.issued_count == 50 and len(world.challenged) == 3

        visitors = [asyncio.create_task(visit(proxy)) for proxy in survivors for _ in range(2)]
        try:
            for host, old in zip(hosts, containers, strict=True):
                await deploy(host)
                await old.aclose()
            await until(lambda: world.pebble.issued_count >= 55, "the first renewals", 90)
            (await asyncio.to_thread(world.cluster.leader)).kill()

            async def are_all_renewed():
                await asyncio.sleep(1)
                return all(
                    [await proxy.serial(host) != serials[host] for proxy in survivors for host in hosts]
                )

            await until(are_all_renewed, "the renewal of all certificates", 40)
        finally:
            for visitor in visitors:
                visitor.cancel()
        assert world.pebble.issued_count == 100
    assert outcomes.keys() == {"ok"} and outcomes["ok"] > 200
