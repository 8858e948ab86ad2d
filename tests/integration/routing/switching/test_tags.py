"""A switch by tag makes one version live in one revision, and keeps all others away from visitors."""

import asyncio
import signal
from dataclasses import replace

import pytest

from kvstore.catalog.instance import ROOT, Instance, State, drained_key, encode
from kvstore.catalog.shares import share_key
from tests.integration.routing.switching.site import IN_PROGRESS, outcome, serving, until_serving

STORES = ("kvstore",)


async def kvctl(site, *words):
    return await outcome(await site.env.kvctl("kvctl", "services", *words))


async def deploy(site, tag, *flags, ready=1):
    return await site.switch("web", f"--tag={tag}", f"--ready={ready}", *flags)


async def start_v1(site):
    """Makes the instance `old` the live version v1, and returns a proxy's URL."""
    await site.change("old", tags=("v1",))
    _, url = await site.proxy()
    assert (await deploy(site, "v1"))[0] == 0
    return url


async def test_only_the_live_tag_gets_visitors_before_and_after_a_switch(site):
    url = await start_v1(site)
    await site.announce("new", tags=("v2",))
    request = await site.hold(url)
    assert await serving(site, url) == {"old"}
    switch = await site.start_switch("web", "--tag=v2", "--ready=1")
    await switch.wait_line(IN_PROGRESS)
    site.released.set()
    assert (await switch.wait_exit(), await request) == (0, "old")
    await site.withdraw("old")
    await site.announce("old", tags=("v1",))
    assert await kvctl(site, "live", "web") == (0, "v2")
    assert await serving(site, url) == {"new"}
    await site.withdraw("new")
    await until_serving(site, url, {"old"})


@pytest.mark.slow
async def test_a_canary_has_no_live_tag_until_it_is_promoted(site):
    _, url = await site.proxy()
    await site.announce("new", tags=("v2",))
    assert await kvctl(site, "live", "web") == (0, "")
    assert (await kvctl(site, "shift", "web", "--tag=v2", "--share=10%"))[0] == 0
    status, output = await kvctl(site, "live", "web")
    assert status == 1 and "a canary is in progress" in output
    assert (await deploy(site, "v2"))[0] == 0
    assert await serving(site, url) == {"new"}


@pytest.mark.slow
@pytest.mark.parametrize("event", ["exit", signal.SIGTERM])
async def test_a_failed_switch_restores_the_live_tag(site, event):
    url = await start_v1(site)
    await site.announce("new", tags=("v2",))
    request = await site.hold(url)
    switch = await site.start_switch("web", "--tag=v2", "--ready=1")
    await switch.wait_line(IN_PROGRESS)
    if event == "exit":
        await site.withdraw("new")
    else:
        switch.signal(event)
    assert await switch.wait_exit() != 0
    assert await kvctl(site, "live", "web") == (0, "v1") and not await site.drains()
    await until_serving(site, url, {"old"})
    site.released.set()
    assert await request == "old"


@pytest.mark.slow
async def test_a_later_switch_ends_one_that_still_waits(site):
    url = await start_v1(site)
    abandoned = await site.start_switch("web", "--tag=v2", "--ready=1")
    await abandoned.wait_line("0 of 1 instances")
    later = await site.start_switch("web", "--tag=v3", "--ready=1")
    status, output = await outcome(abandoned)
    assert status == 1 and "another command" in output
    for name in ("v2", "v3"):
        await site.announce(name, tags=(name,))
    assert await later.wait_exit() == 0 and await serving(site, url) == {"v3"}


@pytest.mark.slow
async def test_a_route_is_dropped_only_with_the_flag(site):
    await site.change("old", routes=("shop.example", "www.shop.example"))
    await start_v1(site)
    await site.announce("new", tags=("v2",), routes=("shop.example",))
    status, output = await deploy(site, "v2")
    assert status == 1 and "pass --drop-route www.shop.example" in output
    assert (await deploy(site, "v2", "--drop-route=WWW.shop.example"))[0] == 0


@pytest.mark.slow
async def test_a_version_with_only_a_port_check_must_not_respond_with_errors(site):
    await site.change("old", routes=("shop.example",))
    await start_v1(site)
    site.broken.add("new")
    await site.announce("new", tags=("v2",), routes=("shop.example",), check="tcp")
    switch = await site.start_switch("web", "--tag=v2", "--ready=1")
    await switch.wait_line("new responds with HTTP status 500")
    assert not await site.drains()
    site.broken.clear()
    assert await switch.wait_exit() == 0


@pytest.mark.slow
async def test_a_thousand_instances_are_switched_and_rolled_back_in_one_revision(site):
    await start_v1(site)
    await site.withdraw("old")
    lease = (await site.client.lease_grant(600)).id
    for tag in ("v1", "v2"):
        template = Instance("web", "", site.instances["old"].address, tags=(tag,), state=State.READY)
        instances = [replace(template, id=f"host-{number}:shop-web-{tag}") for number in range(1000)]
        for at in range(0, 1000, 100):
            batch = instances[at : at + 100]
            await asyncio.gather(*(site.client.put(one.key, encode(one), lease=lease) for one in batch))
    for tag, drained_tag in (("v2", b"v1"), ("v1", b"v2")):
        status, output = await deploy(site, tag, ready=1000)
        assert status == 0 and "confirmed by" in output
        kvs = (await site.client.get(ROOT, prefix=True)).kvs
        drains = [kv for kv in kvs if drained_key(kv.key)]
        assert len(drains) == 1000 and all(drained_tag in kv.key for kv in drains)
        assert {kv.mod_revision for kv in drains} == {
            kv.mod_revision for kv in kvs if kv.key == share_key("web")
        }


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    ["web", "web --tag=v2", "old new --ready=1", "web new --tag=v2 --ready=1", "a/b --tag=v2 --ready=1"],
)
async def test_the_two_forms_cannot_be_mixed(site, words):
    status, output = await site.switch(*words.split())
    assert status != 0 and "SERVICE" in output and "waiting" not in output
