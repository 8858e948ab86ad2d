"""`kvctl services routes` shows what the proxies have obtained from the CA."""

import asyncio
import json

import pytest

from tests.support.programs import run_kvctl
from tests.support.routing.sites import site
from tools.launcher.waiting import until


@pytest.mark.deep
async def test_the_routes_show_the_expiry_and_the_error_of_a_name_that_points_elsewhere(world):
    async def routes(*flags):
        words = [f"--endpoints={world.env.endpoint}", "services", "routes", *flags]
        status, output, errors = await asyncio.to_thread(run_kvctl, words)
        assert status == 0, errors
        return output.decode()

    async def table_with_error():
        return table if "cannot obtain" in (table := await routes()) else None

    world.pebble.resolve("typo.example", "127.0.0.2")
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["shop.example", "typo.example"]):
        await proxy.until_served("shop.example")
        await proxy.program.wait_line("typo.example: cannot obtain a certificate")
        table = await until(table_with_error, "the CA's error")
        shop, typo = (route["certificate"] for route in json.loads(await routes("-w", "json")))
        assert shop == (await proxy.status())["certificates"]["shop.example"]
    assert f"expires {shop['expires'][:10]} (in " in table
    assert "127.0.0.2" in typo["error"] and typo["next_attempt"] and not typo["expires"]
    assert "127.0.0.2" in table.partition("cannot obtain a certificate for typo.example (next attempt ")[2]
