"""Runs the same label scenarios over HTTPS on each real engine. `kvctl up` has to find the engine's socket itself."""

import collections
import contextlib
import os
import shlex

import pytest

from tests.system.containers.servers import ENGINES, Server
from tests.system.containers.up_hosts import ADD_SITE, REPLACE
from tests.system.containers.visitors import visiting, wait_served
from tools.launcher.waiting import wait_for

SHOP = "shop.example"
ROUTE = f"--label=kvstore.route={SHOP}"
PUBLISH = "--publish=127.0.0.1:8081:80"
DEFAULT_HEALTHCHECK = "--health-cmd=curl -sf http://127.0.0.1/"
FLAG_HEALTHCHECK = "--health-cmd=test -e /flags/healthy"
ROUNDS = int(os.environ.get("ROUNDS") or 20)
SCENARIOS = {
    "only-a-route": [],
    "published-port": [PUBLISH],
    "own-network": ["--network=front", PUBLISH],
    "host-network": ["--network=host", "--label=kvstore.port=8082", "--env=PORT=8082"],
    "http-check": ["--label=kvstore.check=/", "--label=kvstore.service=store"],
    "tcp-check-of-localhost": [PUBLISH, "--label=kvstore.check=tcp:localhost:80"],
    "published-port-and-healthcheck": [PUBLISH, DEFAULT_HEALTHCHECK],
}


@pytest.fixture(scope="module", params=ENGINES)
def shared_server(request):
    with contextlib.ExitStack() as stack:
        server = Server(stack, ENGINES[request.param])
        server.engine("network", "create", *["--disable-dns"] * (server.kind.program == "podman"), "front")
        yield server


@pytest.fixture
def server(shared_server):
    yield shared_server
    shared_server.clear()


@contextlib.contextmanager
def not_listening(server):
    """Keeps containers that start within the block from listening until its end."""
    (server.flags / "starting").touch()
    yield
    (server.flags / "starting").unlink()


def wait_answer(server, hostname=""):
    """Waits for less than a default HEALTHCHECK's interval."""
    wait_for(lambda: server.get(SHOP).startswith(f"served by {hostname}"), server.log, 25)


def wait_status(server, exit_code, text):
    def matches():
        status = server.status()
        return status.returncode == exit_code and text in " ".join(status.stdout.split())

    wait_for(matches, lambda: f"{text!r} in:\n{server.status().stdout}{server.log()}", 30)


def tutorial_options(script):
    """Returns the name and the options of the first `docker run -d --name` command in a script."""
    return shlex.split(script.splitlines()[0].removeprefix("docker run -d --name ").partition(" nginx")[0])


def test_the_labels_of_the_tutorial_serve_a_site_and_replace_its_container(server):
    server.start_container(*tutorial_options(ADD_SITE), "--hostname=old")
    wait_answer(server, "old")
    wait_status(server, 0, f"{SHOP} served shop; certificate until")
    with visiting(server, SHOP) as visits:
        server.start_container(*tutorial_options(REPLACE), "--hostname=new")
        wait_served(server, visits, SHOP, count=2)
        server.engine("stop", "shop")
        wait_served(server, visits, SHOP, "new")
    assert [each for each in visits if each.method == "GET" and each.status != 200] == [], server.log()


@pytest.mark.parametrize("options", SCENARIOS.values(), ids=SCENARIOS)
def test_a_container_is_served_only_while_it_listens(server, options):
    with not_listening(server):
        server.start_container("shop", ROUTE, *options)
        if DEFAULT_HEALTHCHECK in options:
            server.fire_health_timer("shop", passes=False)
        wait_status(server, 1, SHOP)
        assert f"{SHOP} served" not in " ".join(server.status().stdout.split())
    wait_answer(server)
    wait_status(server, 0, f"{SHOP} served")
    server.engine("kill", "shop")
    wait_for(lambda: f"{SHOP} served" not in " ".join(server.status().stdout.split()), server.log)


@pytest.mark.parametrize("interval_s", [1, 6], ids=["awaited", "replaced-by-the-check"])
def test_a_container_that_listens_but_fails_its_healthcheck_gets_no_requests(server, interval_s):
    with not_listening(server):
        server.start_container("shop", ROUTE, PUBLISH, FLAG_HEALTHCHECK, f"--health-interval={interval_s}s")
        server.fire_health_timer("shop", passes=False)
    wait_for(lambda: server.run("curl", "-sf", "http://127.0.0.1:8081/").stdout, "nginx to listen")
    if interval_s > 1:
        wait_answer(server)
    server.fire_health_timer("shop", passes=False)
    wait_status(server, 1, "HEALTHCHECK")
    assert server.get(SHOP) == ""
    (server.flags / "healthy").touch()
    server.fire_health_timer("shop", passes=True)
    wait_answer(server)


@pytest.mark.parametrize("change", ["restart", "recreation"])
def test_no_get_fails_while_a_container_with_a_default_healthcheck_is_redeployed(
    server, change, request, capsys
):
    """Podman reports a stop only after the exit, so a POST can reach a closing application, and cannot be retried."""
    server.start_container("shop", ROUTE, DEFAULT_HEALTHCHECK)
    wait_answer(server)
    server.fire_health_timer("shop", passes=True)
    with visiting(server, SHOP) as visits:
        wait_served(server, visits, SHOP)
        for _ in range(ROUNDS):
            steady_count = len(visits) + 20
            wait_for(lambda count=steady_count: len(visits) >= count, "steady traffic")
            with not_listening(server):
                if change == "restart":
                    server.engine("restart", "shop")
                else:
                    server.engine("stop", "shop")
                    server.engine("rm", "shop")
                    server.start_container("shop", ROUTE, DEFAULT_HEALTHCHECK)
                server.fire_health_timer("shop", passes=False)
            wait_served(server, visits, SHOP)
    failed = [each for each in visits if each.status != 200]
    sent, lost = (collections.Counter(each.method for each in group) for group in (visits, failed))
    longest_s = max(each.ended_at - each.started_at for each in visits)
    with capsys.disabled():
        figures = ", ".join(f"{lost[method]} of {sent[method]} {method}s" for method in ("GET", "POST"))
        print(
            f"\n{request.node.callspec.id}, {ROUNDS} times: {figures} failed; longest wait {longest_s:.1f} s"
        )
    assert sent["GET"] > 0 and sent["POST"] > lost["POST"]
    assert lost["GET"] == 0, f"{failed[:20]}\n{server.log()}"


def test_the_log_says_why_a_container_has_exited(server):
    def wait_line(text):
        wait_for(lambda: text in server.log(), server.log)

    server.start_container("stopped", ROUTE)
    wait_answer(server)
    server.engine("stop", "stopped")
    wait_line(f"exited with status 0 (site {SHOP})")
    assert "warning: container stopped" not in server.log()
    (server.flags / "crash").write_text("sleep 1; exit 139")
    server.start_container("crashed", ROUTE, "--rm", "--volume", f"{server.flags}/crash:/start:ro")
    wait_line("container crashed exited with status 139 (SIGSEGV)")
    if server.kind.program == "docker":  # Podman 4.3 does not report the kill with cgroup v1.
        (server.flags / "hog").write_text("sleep 1; exec tail /dev/zero")
        limits = ["--memory=20m", "--memory-swap=20m"]
        server.start_container("hog", ROUTE, "--rm", *limits, "--volume", f"{server.flags}/hog:/start:ro")
        wait_line("warning: container hog exited with status 137 (SIGKILL) after it ran out of memory")
