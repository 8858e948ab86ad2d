"""Registration: recovery from failures, slow logins, renewal times, and addresses that consist only of a port."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.catalog.instance import Instance, at_host, default_id
from kvstore.client import Client
from kvstore.client.errors import RequestTimeout
from kvstore.client.rpc.caller import Caller
from kvstore.services import retry_backoff
from kvstore.services.readiness import own_address
from kvstore.services.readiness.registration import Registration
from kvstore.services.readiness.stream_keeper import renewal_interval_s, renewal_pause_s
from kvstore.services.readiness.streamed import StreamRegistration
from kvstore.services.readiness.terms import Terms
from kvstore.shared.backoff import Backoff
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import until


async def test_registration_restarts_after_an_unexpected_exception():
    """A bug in the announcer must not take the traffic away from a healthy service."""
    restarted = asyncio.Event()
    failures = [KeyError("unexpected")]

    async def prefer_leader():
        if failures:
            raise failures.pop()
        restarted.set()
        await asyncio.Event().wait()

    client = SimpleNamespace(caller=None, prefer_leader=prefer_leader)
    task = asyncio.create_task(Registration(client, 2000).run())
    await asyncio.wait_for(restarted.wait(), 10)
    task.cancel()


@pytest.mark.slow
async def test_instance_stays_announced_while_a_login_waits_for_20_s(monkeypatch):
    """The wait is simulated: each login uses up its timeout immediately, until 20 s have been used."""
    instance, leases, logins = Instance("web", "a", "10.0.0.1:80"), [], []
    authenticate = Caller._authenticate

    async def queued_login(caller, endpoint, timeout_s):
        logins.append(timeout_s)
        if sum(logins) < 20:
            raise RequestTimeout("the login is still queued")
        return await authenticate(caller, endpoint, timeout_s)

    monkeypatch.setattr(Caller, "_authenticate", queued_login)
    monkeypatch.setattr(retry_backoff, "store_backoff", lambda ttl_s=0.0: Backoff(0.001, 0.001))
    with running_cluster(flags=["--bcrypt-cost=4"]) as cluster:
        async with Client(cluster.endpoints) as client:
            await client.user_add("root", "secret")
            await client.user_grant_role("root", "root")
            await client.auth_enable()
        async with Client(cluster.endpoints, user="root", password="secret") as client:
            terms = Terms(
                60_000, 60_000, False, AsyncMock(), lambda lease_id, _: leases.append(lease_id), Mock()
            )
            registration = StreamRegistration(client, terms)
            registration.want(instance)
            task = asyncio.create_task(registration.run())
            await until(lambda: leases, "the announcement after the first login")
            (before,) = (await client.get(instance.key)).kvs
            logins.clear()
            # Simulate a restart of the member, which loses the token and breaks the stream.
            client.caller._login.token = "lost.1"
            registration._stream.cancel()
            await until(lambda: len(leases) > 1, "the announcement after the second login")
            (after,) = (await client.get(instance.key)).kvs
            assert leases == [before.lease] * 2
            assert after.create_revision == before.create_revision
            assert sum(logins[:-1]) < 20 <= sum(logins), "no login follows the one that succeeded"
            assert len(logins) <= 4
            task.cancel()
            await asyncio.wait([task])


@given(st.floats(0, 1e6), st.floats(0, 1e6), st.floats(0, 0.999))
def test_instances_of_a_process_are_renewed_together(first_at, second_at, phase):
    """After one pause, both instances renew at a multiple of the same interval, whenever they were announced."""
    every_s = 0.5
    pauses = [renewal_pause_s(every_s, now, phase) for now in (first_at, second_at)]
    assert all(every_s / 10 <= pause_s <= 1.1 * every_s for pause_s in pauses)
    multiples = [
        (now + pause_s + phase * every_s) / every_s for now, pause_s in zip((first_at, second_at), pauses)
    ]
    assert all(abs(multiple - round(multiple)) < 1e-6 for multiple in multiples)


def test_instance_with_only_a_port_gets_its_address_and_default_id_from_the_host():
    unnamed = Instance("web", default_id(":80"), ":80")
    assert at_host(unnamed, "10.0.0.1") == Instance("web", "10.0.0.1:80", "10.0.0.1:80")
    assert at_host(unnamed, "[fd00::1]") == Instance("web", "v6:fd00::1:80", "[fd00::1]:80")
    assert at_host(Instance("web", "one", ":80"), "10.0.0.1") == Instance("web", "one", "10.0.0.1:80")
    complete = Instance("web", "10.0.0.7:80", "10.0.0.7:80")
    assert at_host(complete, "10.0.0.1") is complete


@pytest.mark.parametrize("endpoint", ["127.0.0.1:2379", "http://127.0.0.1:2379/", "127.0.0.1", "[", "h:x"])
def test_store_on_this_machine_is_reached_over_loopback(endpoint):
    assert own_address.local_host(endpoint) == "127.0.0.1"


@pytest.mark.parametrize(
    ("endpoint", "advertised", "host"),
    [
        ("10.0.0.2:2379", None, "10.0.0.1"),
        ("127.0.0.1:2379", ["http://10.0.0.1:2379"], "10.0.0.1"),
        ("127.0.0.1:2379", ["http://localhost:2379", "http://10.0.0.2:2379"], "10.0.0.1"),
        ("127.0.0.1:2379", ["http://localhost:2379"], "127.0.0.1"),
        ("127.0.0.1:2379", [], "127.0.0.1"),
    ],
)
async def test_advertised_addresses_are_used_if_the_store_is_reached_over_loopback(
    endpoint, advertised, host, monkeypatch
):
    monkeypatch.setattr(own_address, "local_host", lambda name: "10.0.0.1" if "10.0" in name else "127.0.0.1")

    async def ask():
        assert advertised is not None, "the member list is not needed for a remote endpoint"
        return advertised

    assert await own_address.own_host(endpoint, ask) == host


@pytest.mark.parametrize(
    ("endpoint", "thread_count"), [("127.0.0.1:2379", 0), ("https://[::1]:2379", 0), ("localhost:2379", 1)]
)
async def test_only_a_host_name_is_looked_up_on_a_thread(endpoint, thread_count, monkeypatch):
    monkeypatch.setattr(own_address, "in_thread", AsyncMock(wraps=own_address.in_thread))
    assert await own_address.own_host(endpoint, AsyncMock(return_value=[])) in ("127.0.0.1", "[::1]")
    assert own_address.in_thread.await_count == thread_count


def test_similar_extended_ttls_share_an_interval_of_at_most_a_third():
    assert renewal_interval_s(900, 900) == 0.3
    assert {renewal_interval_s(2000, granted_ms) for granted_ms in range(7500, 8000)} == {2.5}
