"""On one server, no ordinary change takes a site down: real Docker, Compose, nginx, the image and Pebble."""

import contextlib
import itertools
import json
import os
import signal
import time
from pathlib import Path

import pytest

from tests.system.containers.up_hosts import START, Hosts
from tests.system.containers.visitors import event_stream, visiting, wait_served
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

SHOP = "shop.example"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    require_root("start a Docker engine")
    with contextlib.ExitStack() as stack:
        deployment = Hosts(stack, tmp_path_factory.mktemp("server"))
        deployment.check_output(START)
        yield deployment


@pytest.fixture
def hosts(server):
    """A healthy host that serves SHOP from one container."""
    compose_up(server)
    server.wait_served(SHOP, server.first)
    server.wait_status_ok()
    return server


def compose_up(hosts, labels=None, scale=1, **settings):
    service = {"image": "nginx", "labels": {"kvstore.route": SHOP, **(labels or {})}, **settings}
    file = hosts.first.folder / "compose.yaml"
    file.write_text(json.dumps({"services": {"web": service}}))
    hosts.check_output(f"docker compose -p shop -f {file} up -d --scale web={scale}")


def failures(visits):
    assert {visit.method for visit in visits} == {"GET", "POST"}
    return [visit for visit in visits if visit.status != 200]


def stall(hosts, part):
    """Stops a part until the supervisor has replaced it. Returns the time by which the part had stopped."""
    pid = hosts.processes()[part]
    os.kill(pid, signal.SIGSTOP)
    wait_for(lambda: "\nState:\tT" in Path(f"/proc/{pid}/status").read_text(), f"the {part} to stop")
    stopped_at = time.monotonic()

    def is_unhealthy():
        check = hosts.run("sleep 0.5; docker exec kvstore healthcheck")
        return check.returncode == 1 and f"{part}: does not respond" in check.stdout

    # The other visitors may all be waiting on connections that the proxy has already accepted.
    with visiting(hosts, SHOP) as new_visits:
        wait_for(is_unhealthy, f"the health check to name the {part}")
        wait_for(lambda: not Path(f"/proc/{pid}").exists(), f"the {part} to be killed", 60)
        hosts.wait_status_ok()
        hosts.check_output("docker exec kvstore healthcheck")
    assert failures(new_visits) == [], hosts.log()
    return stopped_at


def test_no_request_fails_during_ordinary_changes_and_stalls(hosts):
    label_changes = [
        {"kvstore.route": f"{SHOP},www.{SHOP}"},
        {"kvstore.route": f"www.{SHOP},{SHOP}"},
        {"kvstore.service": "store", "kvstore.check": "/"},
        {},
    ]
    with visiting(hosts, SHOP) as visits:
        for number, labels in enumerate([{}] * 20 + label_changes):
            print(f"{time.monotonic():.1f}: recreation {number} {labels}")
            compose_up(hosts, labels, hostname=f"v{number:02}")
            wait_served(hosts, visits, SHOP, f"v{number:02}")
            if "kvstore.route" in labels:
                hosts.wait_served(f"www.{SHOP}", hosts.first)
        for scale in (1, 3, 1):
            print(f"{time.monotonic():.1f}: scaling to {scale}")
            compose_up(hosts, scale=scale)
            wait_served(hosts, visits, SHOP, count=scale)
        stopped_at = {part: stall(hosts, part) for part in ("announcer", "member", "proxy")}
        wait_served(hosts, visits, SHOP)
    failed = failures(visits)
    accepted = [each for each in failed if each.connected_at < stopped_at["proxy"] < each.ended_at]
    longest_s = max(
        each.ended_at - each.started_at for each in visits if each.ended_at < stopped_at["announcer"]
    )
    print(f"{len(failed)} of {len(visits)} requests failed; the stalled proxy had accepted {len(accepted)}")
    print(f"a change delayed a request by at most {longest_s:.1f} s")
    assert failed == accepted, f"{failed}\n{stopped_at}\n{hosts.log()}"


def test_the_proxy_can_use_neither_docker_nor_the_ca_key(hosts):
    process = Path(f"/proc/{hosts.processes()['proxy']}")
    fields = {name: values for name, *values in map(str.split, (process / "status").read_text().splitlines())}
    (user,), (group,) = set(fields["Uid:"]), set(fields["Gid:"])
    assert "0" not in (user, group) and not fields["Groups:"] and int(fields["CapPrm:"][0], 16) == 0
    for code in (
        "open('/data/certs/ca.key')",
        "open('/data/certs/clients/root/client.key')",
        "import socket; socket.socket(socket.AF_UNIX).connect('/var/run/docker.sock')",
    ):
        hosts.check_output(f'docker exec kvstore python -c "{code}"')
        as_proxy = hosts.run(f'docker exec -w / --user {user}:{group} kvstore python -c "{code}"')
        assert "PermissionError" in as_proxy.stderr, code


@pytest.mark.parametrize("has_stream", [False, True])
def test_the_site_returns_after_a_restart_of_kvstore(hosts, has_stream):
    with (
        visiting(hosts, SHOP) as visits,
        event_stream(hosts, SHOP) if has_stream else contextlib.nullcontext(),
    ):
        wait_served(hosts, visits, SHOP)
        hosts.check_output("docker restart kvstore")
        wait_served(hosts, visits, SHOP)
    served_at = sorted(visit.ended_at for visit in visits if visit.status == 200)
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(served_at))
    refused_at = [visit.ended_at for visit in visits if "Refused" in visit.text] or [0]
    refused_s = max(refused_at) - min(refused_at)
    print(
        f"event stream: {has_stream}; no response for {gap_s:.1f} s, connections refused for {refused_s:.1f} s"
    )
    assert [visit for visit in failures(visits) if visit.status] == [], hosts.log()


def test_no_request_reaches_the_wrong_site_across_restarts_of_docker(hosts):
    engine, names = hosts.first.engine, ["red", "blue"]
    for name in names:
        engine.docker("run", "-d", "--name", name, "-h", name, "-l", f"kvstore.route={name}.example", "nginx")
        hosts.wait_served(f"{name}.example", hosts.first)

    def addresses():
        template = "--format={{.NetworkSettings.Networks.bridge.IPAddress}}"
        return engine.docker("inspect", template, "red", "blue").split()

    with visiting(hosts, "red.example", "blue.example") as visits:
        for _ in range(10):
            before = addresses()
            engine.stop()
            engine.start()
            # Docker restarts kvstore. A restart policy would start the sites in a random order, whereas this order
            # gives each site the other's address.
            names.reverse()
            engine.docker("start", *names)
            assert addresses() == before[::-1]
            for name in names:
                wait_served(hosts, visits, f"{name}.example", name)
    served = [visit for visit in visits if visit.status == 200]
    print(f"{len(served)} of {len(visits)} requests were served")
    assert [visit for visit in served if f"{visit.text}.example" != f"served by {visit.site}"] == []
