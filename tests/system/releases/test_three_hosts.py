"""`kvctl deploy` from an operator's computer, through SSH."""

import os
import signal

import pytest

from tests.system.releases.hosts import poll
from tests.system.releases.site import COMPOSE_FILE, TUTORIAL, Site
from tools.code_blocks import blocks

pytestmark = [pytest.mark.deep, pytest.mark.timeout(600)]


def test_the_tutorial(fleet, network):
    section = TUTORIAL.partition("## Deploy replicas with Compose")[2].partition("\n## ")[0]
    first, staging, canary, promote, roll_back = (one.text for one in blocks(section) if one.language == "sh")
    shop = Site(network.operator, network.hosts, "shop")
    (shop.folder / "compose.yaml").write_text(COMPOSE_FILE)

    def run(commands):
        print(output := network.operator.run(commands, shop.folder))
        return output

    run(first)
    with shop.visited("v1"):
        run(staging)
    assert [host.containers("staging") for host in network.hosts] == [
        ["web v2", "web v2", "worker v2"],
        [],
        [],
    ]
    with shop.visited("v1", "v2"):
        run(canary)
        shop.assert_runs("web v1", "web v1", "web v2", "web v2", "worker v1")
        assert "starting" not in run(promote)
        shop.assert_runs("web v2", "web v2", "worker v2")
        run(roll_back)
    shop.assert_runs("web v1", "web v1", "worker v1")
    assert shop.migrations() == ["v1 began", "v1 ended", *2 * ["v2 began", "v2 ended"]]


def test_a_host_is_off(fleet):
    *others, last = fleet.without("migrate").hosts
    fleet.deploy("v1")
    with fleet.visited("v1", "v2", hosts=others):
        fleet.deploy("v2")
    with last.unplugged():
        output = fleet.deploy("v3", status=1)
        assert "--skip root@10.0.0.3" in output and "(shop:v2) serves" in output
        fleet.assert_runs("web v2", "worker v2")
        assert "root@10.0.0.3 was left out" in fleet.deploy("", "--rollback")
    fleet.assert_runs("web v1", "worker v1", hosts=others)
    fleet.wait_served("v1", last)
    fleet.hosts[0].kvctl(f"services wait {fleet.route} --ready 3")
    with fleet.visited("v1", "v3"):
        fleet.deploy("v3", "--skip=10.0.0.3")
        fleet.assert_runs("web v2", "worker v2", hosts=[last])
        fleet.deploy("v3")
    fleet.assert_runs("web v3", "worker v3")


def test_a_host_fails_during_a_run(fleet):
    *others, last = fleet.without("migrate").hosts
    fleet.deploy("v1")
    process = fleet.start("v2")
    poll(lambda: "worker v2" in last.containers(fleet.name), process.log_tail, 60)
    with last.unplugged():
        output = fleet.finish(process, 1)
    assert "cannot reach root@10.0.0.3" in output and "(shop:v1) serves" in output
    fleet.assert_runs("web v1", "worker v1", hosts=others)
    fleet.wait_served("v1", last)
    fleet.deploy("", "--rollback")
    fleet.assert_runs("web v1", "worker v1")


def test_killed_runs(fleet):
    fleet.without("migrate").deploy("v1")
    with fleet.visited("v1", "v3"):
        killed = fleet.start("v2")
        killed.wait_output("starting 1 of web", 60)
        second = fleet.start("v3")
        second.wait_output("waiting for another deployment", 60)
        killed.wait_output("updating worker", 60)
        killed.kill()
        fleet.finish(second)
    fleet.assert_runs("web v3", "worker v3")
    with fleet.visited("v3", "v2"):
        killed = fleet.start("v2")
        killed.wait_output("no new requests", 90)
        os.killpg(killed.pid, signal.SIGKILL)
        fleet.deploy("", "--rollback")
    fleet.assert_runs("web v3", "worker v3")


def test_a_volume_needs_its_hosts(fleet):
    fleet.without("migrate").model["volumes"] = {"files": None}
    fleet.services["worker"]["volumes"] = ["files:/files"]
    assert "give worker its own x-hosts" in fleet.deploy("v1", status=1)
    fleet.services["worker"]["x-hosts"] = ["root@10.0.0.2"]
    fleet.deploy("v1")
    assert [host.containers(fleet.name) for host in fleet.hosts] == [
        ["web v1"],
        ["web v1", "worker v1"],
        ["web v1"],
    ]
    assert "only a member host may" in fleet.deploy("v2", "--skip=10.0.0.1", status=1)
