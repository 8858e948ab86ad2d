"""Tests what a proxy writes to the store's certificate records, and what it serves from them."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from kvstore.client.threads.cancellation import stop
from kvstore.services.certificates import feed
from kvstore.services.certificates.records import Order, Records, Site, encode, supplied_key
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.selection import ServedCertificates
from kvstore.services.certificates.supplied import SuppliedCertificates
from tools.launcher.certificates import Authority

SECRET = Secret("ab" * 32)
SHOP = Site("shop.example", "ca")


@pytest.fixture(scope="module")
def supplied(tmp_path_factory):
    """A certificate whose file also contains its private key, as is usual with HAProxy."""
    pair = Authority(tmp_path_factory.mktemp("ca")).issue("shop", hosts=[SHOP.name])
    pair.cert.write_bytes(pair.key.read_bytes() + pair.cert.read_bytes())
    return SuppliedCertificates([(str(pair.cert), str(pair.key))], SECRET)


def test_a_private_key_in_the_certificate_file_is_not_copied_to_the_record(supplied):
    value = encode(supplied.by_name[SHOP.name])
    assert b"BEGIN CERTIFICATE" in value and b"PRIVATE KEY" not in value


@pytest.mark.parametrize(
    ("offset_ms", "secret_id", "writes"),
    [(-1000, SECRET.id, 1), (1000, SECRET.id, 1), (-1000, "another", 0)],
    ids=["older", "newer", "another secret"],
)
async def test_a_loaded_file_overwrites_only_a_certificate_with_the_same_secret(
    supplied, offset_ms, secret_id, writes
):
    own, mirror, client = supplied.by_name[SHOP.name], feed.Mirror(), AsyncMock()
    stored = replace(own, chain="other", not_before_ms=own.not_before_ms + offset_ms, secret_id=secret_id)
    mirror.records.put(supplied_key(SHOP.name), encode(stored), 1)
    mirror.notify()
    task = asyncio.create_task(supplied.run(client, mirror, lambda: None))
    await asyncio.sleep(0)  # The fake client never blocks, so the task completes its first pass.
    await stop(task)
    assert client.txn.await_count == writes


def test_a_certificate_is_still_served_after_the_store_was_emptied(supplied):
    served, records = ServedCertificates(SECRET), Records()
    records.put(SHOP.key("issued"), encode(supplied.by_name[SHOP.name]), 1)
    served.update(records)
    served.update(Records())
    assert served.for_host(SHOP.name) is not None
    assert served.for_host("other.example") is None


async def test_a_challenge_is_answered_only_for_its_host_and_token(monkeypatch):
    monkeypatch.setattr(feed, "CHALLENGE_WAIT_S", 0)
    mirror = feed.Mirror()
    mirror.records.put(SHOP.key("orders"), encode(Order(challenge="token.thumbprint")), 1)
    assert await mirror.challenge_response(SHOP.name, "token") == "token.thumbprint"
    for host, token in ((SHOP.name, "other"), (SHOP.name, "tok"), ("other.example", "token")):
        assert await mirror.challenge_response(host, token) == ""
