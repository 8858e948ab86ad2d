import pytest

from tests.integration.routing.https.world import Relay, running_world


@pytest.fixture(autouse=True)
def no_dns_queries(monkeypatch):
    """Keeps the proxies from looking up rejected names beyond this host."""
    monkeypatch.setenv("RES_OPTIONS", "attempts:0")


@pytest.fixture
async def world(tmp_path):
    async with running_world(tmp_path) as running:
        yield running


@pytest.fixture
async def relay(world):
    async with Relay(world.pebble).running() as running:
        yield running
