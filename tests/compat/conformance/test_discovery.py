"""Announcing and finding services from Python, with and without an event loop; and members for tests."""

import pytest

from kvstore.client import Client
from kvstore.discovery import Instances, NobodyReady, announce
from kvstore.testing import running_member
from tools.launcher.waiting import wait_for


@pytest.fixture(scope="module")
def member():
    with running_member() as running:
        yield running


def test_without_an_event_loop_and_with_a_client_that_stays_open(member):
    with member.client() as client:
        with Instances("web", endpoints=client) as web:
            assert list(web) == []
            with pytest.raises(NobodyReady):
                web.pick()
            with announce("web", port=9000, endpoints=client) as announced:
                wait_for(lambda: len(web) == 1)
                assert web.pick().address == "127.0.0.1:9000"
                announced.drain()
                wait_for(lambda: not web)
        assert client.value("missing") is None


async def test_within_an_event_loop(member):
    async with Client(member.endpoint) as client, announce("api", port=9000, endpoints=member.endpoint):
        async with Instances("api", endpoints=client) as api:
            assert [one.address for one in api] == ["127.0.0.1:9000"]
        assert await client.value("missing") is None


def test_given_folder_keeps_the_data(tmp_path):
    for expected in (None, b"1"):
        with running_member(folder=tmp_path / "state") as member, member.client() as client:
            assert client.swap("runs", "1") == expected
