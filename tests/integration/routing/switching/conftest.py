"""The fixture of the tests that switch on one member."""

import pytest

from tests.integration.routing.switching.site import running_site


@pytest.fixture
async def site(store):
    """A site with the instance `old`."""
    async with running_site(store.endpoint) as running:
        await running.announce("old")
        yield running
