"""Names and IDs mean this host's containers, whose engine also tells whether they have exited."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from aiohttp import web

from kvstore.catalog.address_guard import own_guard
from tests.integration.routing.switching.site import outcome

STORES = ("kvstore",)
pytestmark = pytest.mark.slow


@pytest.fixture
async def containers(tmp_path_factory, monkeypatch):
    """The status of each container of the engine on the host `here`, by name. A container's ID repeats its name.
    The status "crashed" means that it has just exited, and with "hangs", the engine does not respond."""
    statuses, path = {}, tmp_path_factory.mktemp("engine") / "s"

    async def respond(request):
        if not request.path.endswith("/json"):
            return web.json_response({"Name": "here", "ApiVersion": "1.41"})
        word = request.path.split("/")[-2]
        for name, status in statuses.items():
            if (name * 64).startswith(word):
                state, config = {"Status": status, "ExitCode": 3}, {"Labels": {"kvstore.service": "web"}}
                if status == "crashed":
                    state |= {"Status": "exited", "FinishedAt": datetime.now(UTC).isoformat()}
                elif status == "hangs":
                    statuses[name] = "was asked"
                    await asyncio.Future()
                return web.json_response({"Name": f"/{name}", "State": state, "Config": config})
        return web.json_response({"message": "no such container"}, status=404)

    runner = web.ServerRunner(web.Server(respond, handler_cancellation=True))
    await runner.setup()
    await web.UnixSite(runner, path).start()
    monkeypatch.setenv("DOCKER_HOST", f"unix://{path}")
    yield statuses
    await runner.cleanup()


async def announce(site, host, *names):
    for name in names:
        await site.announce(f"{host}:{name}", name=name, host=host)


async def drained(site):
    return [key.decode().split("/")[-2] for key in await site.drains()]


@pytest.mark.parametrize("words", [("blue", "green"), ("blue" * 3, "green" * 12)])
async def test_names_and_ids_mean_the_containers_of_this_host(site, containers, words):
    await site.proxy()
    containers.update(blue="running", green="running")
    for host in ("here", "there"):
        await announce(site, host, "blue", "green")
    status, output = await site.switch(*words)
    assert status == 0 and "green on here is ready, and blue on here gets no new requests" in output
    assert await drained(site) == ["here:blue"]


@pytest.mark.parametrize("words", [("there:blue", "there:green"), ("there:blue", "red")])
async def test_remote_containers_are_found_by_their_id_or_a_name_without_a_namesake(site, containers, words):
    await site.proxy()
    containers.update(blue="running", green="running")
    await announce(site, "here", "blue", "green")
    await announce(site, "there", "blue", "green", "red")
    assert (await site.switch(*words))[0] == 0
    assert await drained(site) == ["there:blue"]


async def test_an_unrelated_engine_does_not_make_a_serving_instance_look_crashed(site, containers):
    await site.proxy()
    containers.update(blue="running")
    await announce(site, "there", "blue", "green")
    assert (await site.switch("blue", "green"))[0] == 0
    assert await drained(site) == ["there:blue"]


async def test_kvctl_up_may_give_this_host_another_name(site, containers):
    await site.proxy()
    containers.update(blue="running", green="running")
    guard = replace(own_guard(), run="run", namespace=1)  # The command may run in a container.
    for name in containers:
        await site.announce(f"web1:{name}", name=name, host="web1", guard=guard)
    assert (await site.switch("blue", "green"))[0] == 0
    assert await drained(site) == ["web1:blue"]


async def test_an_exited_container_fails_immediately_whatever_other_hosts_run(site, containers):
    await site.proxy()
    containers.update(blue="running", green="exited")
    await announce(site, "here", "blue")
    await announce(site, "there", "green")
    status, output = await site.switch("blue", "green", "--timeout=1h")
    assert status == 1 and "green exited with status 3" in output and not await site.drains()


async def test_a_restarting_container_is_awaited(site, containers):
    await site.proxy()
    containers.update(blue="running", green="restarting")
    await announce(site, "here", "blue")
    status, output = await site.switch("blue", "green", "--timeout=0.5s")
    assert status == 1 and "exited with status 3, and is restarting" in output.splitlines()[-1]
    switch = await site.start_switch("blue", "green")
    await switch.wait_line("is restarting")
    containers.update(green="running")
    await announce(site, "here", "green")
    assert (await outcome(switch))[0] == 0


async def test_a_container_that_a_service_manager_restarts_is_awaited(site, containers):
    await site.proxy()
    containers.update(blue="running", green="crashed")
    await announce(site, "here", "blue")
    switch = await site.start_switch("blue", "green")
    await switch.wait_line("waiting: green exited with status 3")
    containers.update(green="running")
    await announce(site, "here", "green")
    assert (await outcome(switch))[0] == 0


async def test_a_hung_engine_is_not_asked_about_instances_that_are_no_containers(site, containers):
    await site.proxy()
    await site.announce("new")
    containers.update(old="hangs", new="hangs")
    assert (await site.switch("old", "new"))[0] == 0
    assert set(containers.values()) == {"hangs"}


async def test_the_store_resolves_names_if_the_engine_hangs(site, containers):
    await site.proxy()
    containers.update(blue="hangs", green="hangs")
    await announce(site, "here", "blue", "green")
    assert (await site.switch("blue", "green"))[0] == 0
    assert await drained(site) == ["here:blue"] and set(containers.values()) == {"was asked"}


async def test_a_crashed_container_is_replaced_although_a_replica_serves(site, containers):
    containers.update(blue="exited", green="running")
    await announce(site, "here", "green")
    status, output = await site.switch("blue", "green")
    assert status == 0 and "blue is not announced" in output
