"""An instance, lease or lock survives a network outage of up to 40% of its TTL."""

import sys

import pytest

from tests.integration.routing.store_trouble import outages
from tests.support.depth import scaled
from tests.support.routing.machine import network, running_machine
from tools.launcher.programs import require_program

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(scaled(1)))
async def test_nothing_is_lost_in_a_short_outage(seed, tmp_path):
    require_program("nft")
    with network() as namespace:
        async with running_machine(["nsenter", f"--net={namespace}"], tmp_path) as machine:
            clients = await machine.run("clients", sys.executable, "-m", outages.__name__, str(seed))
            status = await clients.wait_exit()
            assert (status, clients.lines) == (0, []), "\n".join(clients.lines)
