import pytest

from tests.integration.routing.https.world import Relay, running_world


@pytest.fixture
async def world(tmp_path):
    async with running_world(tmp_path) as running:
        yield running


@pytest.fixture
async def relay(world):
    async with Relay(world.pebble).running() as running:
        yield running
