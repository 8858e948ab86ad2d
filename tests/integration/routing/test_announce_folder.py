"""`kvctl announce folder` with a real store, and the announcer pool that it shares with `kvctl announce docker`."""

import pytest

from kvstore.client import Client
from kvstore.services.readiness.announcer import Plan
from kvstore.services.readiness.announcer_pool import AnnouncerPool
from kvstore.services.readiness.process import Children
from kvstore.shared.instance import Instance, State
from tests.support.routing.announcements import stored, until_stored
from tools.launcher.waiting import until

pytestmark = pytest.mark.slow


async def test_services_of_a_folder_that_changes(env, tmp_path):
    def write(name, *lines):
        text = "\n".join((f"service: {env.service}", f"id: {name}", "check: none", *lines))
        (tmp_path / f"{name}.yaml").write_text(text)

    write("a", "address: :1")
    write("b", "address: :2", "command: sh -c 'echo b runs; exec sleep 1000'")
    announcer = await env.kvctl("agent", "announce", "folder", str(tmp_path))
    await until_stored(env, "a", "b")

    write("a", "address: :1", "weight: 7")

    async def has_weight():
        return (await stored(env))["a"].weight == 7

    # has_weight() raises KeyError if the instance is withdrawn during the update.
    await until(has_weight, "a has its new weight")
    write("a", "address: :1", "weight: 700")
    await announcer.wait_line(r"error: .*/a\.yaml:5: weight: 700 is not in the range")
    assert (await stored(env))["a"].weight == 7

    write("c", "address: :3", "check: tcp:127.0.0.1:1")
    (tmp_path / "c.yaml").write_text((tmp_path / "c.yaml").read_text().replace("check: none\n", ""))
    (tmp_path / "b.yaml").unlink()
    await until_stored(env, "a")
    await announcer.wait_line(rf"{env.service}/c: not ready: ")
    assert await announcer.stop() == 0
    assert await stored(env) == {}


async def test_a_command_that_ends_is_started_again(env, tmp_path):
    (tmp_path / "a.yaml").write_text(
        f"service: {env.service}\naddress: :1\ncheck: none\ncommand: sh -c 'echo begins; sleep 0.2; exit 3'"
    )
    announcer = await env.kvctl("agent", "announce", "folder", str(tmp_path))
    for pause in (r"0\.\d+|1", r"1\.\d|2"):  # the delay doubles, minus some jitter
        await announcer.wait_line(rf"{env.service}/:1: restarting the command in ({pause}) s")
    assert await announcer.stop() == 0


async def test_pool_announces_exactly_the_wanted_instances(env, caplog):
    def announce(*names, state=State.READY):
        instances = [Instance(env.service, name, f"127.0.0.1:{ord(name)}", state=state) for name in names]
        pool.announce({instance.key: Plan(instance, check="") for instance in instances})

    async with (
        Client(env.endpoint, wait_for_endpoints=False) as client,
        Children() as children,
        AnnouncerPool(client, children) as pool,
    ):
        announce("a", "b", "c")
        await until_stored(env, "a", "b", "c")
        announce("a", "c")
        await until_stored(env, "a", "c")
        # An instance that is announced again immediately must wait for its own withdrawal, and not report a conflict.
        announce()
        announce("a")
        await until_stored(env, "a")
        announce("a", state=State.FAILED)
        await until_stored(env)
        announce("a")
        await until_stored(env, "a")
    assert await stored(env) == {}
    assert "already" not in caplog.text


async def test_missing_engine_is_reported_and_awaited(env):
    announcer = await env.kvctl("a", "announce", "docker", "--engine=unix:///nowhere/docker.sock")
    await announcer.wait_line(
        "cannot watch the Docker engine: Cannot connect to .*/nowhere/docker.sock.*; trying"
    )
    assert await announcer.stop() == 0
