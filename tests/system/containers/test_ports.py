"""Tests that `kvctl up` serves sites whose ports and networks come from a real Compose and a real Docker engine.

Compose v2 passes the entries of `expose:` on as they are written, whereas docker-compose 1.29 normalizes them.
"""

import contextlib
import json

import pytest

from tests.system.containers.engine import compose_command
from tests.system.containers.servers import ENGINES, Server
from tools.launcher.waiting import wait_for

WAIT_S = 30.0
EXPOSING_80, EXPOSING_NOTHING = "localhost/nginx", "localhost/unexposed"


@pytest.fixture(scope="module")
def shared_server():
    with contextlib.ExitStack() as stack:
        server = Server(stack, ENGINES["docker"])
        # An export drops the image's settings, including EXPOSE.
        server.engine("create", "--name=source", EXPOSING_80)
        server.engine("export", "--output=/var/tmp/image.tar", "source")
        server.engine("import", "/var/tmp/image.tar", EXPOSING_NOTHING)
        yield server


@pytest.fixture
def server(shared_server):
    yield shared_server
    shared_server.clear()


def compose(server, project, *words):
    result = server.run(*compose_command(), "-p", project, "-f", str(server.flags / "compose.yaml"), *words)
    assert result.returncode == 0, result.stderr


def create(server, name, *, image=EXPOSING_NOTHING, port=8000, labels=None, definitions=None, **settings):
    """Makes Compose create a container for NAME.example that listens on `port`. `definitions` are the top-level
    networks, and `settings` are further keys of the service."""
    service = {
        "image": image,
        "container_name": name,
        "hostname": name,
        "command": ["/bin/sh", "/start"],
        "environment": {"PORT": str(port)},
        "volumes": ["/usr:/usr:ro"],
        "cgroup_parent": f"/{server.flags.parent.name}",  # The server removes this cgroup.
        "labels": {"kvstore.route": f"{name}.example", **(labels or {})},
        **settings,
    }
    path = server.flags / "compose.yaml"
    path.write_text(json.dumps({"services": {"web": service}, "networks": definitions or {}}))
    compose(server, name, "up", "--no-start")


def start_and_visit(server, name):
    """Starts a container, waits until its site is served, and returns the output of `kvctl status`."""
    compose(server, name, "start")  # docker-compose 1.29 connects further networks only now.
    wait_for(lambda: server.get(f"{name}.example") == f"served by {name}", server.log, WAIT_S)
    wait_for(lambda: server.status().returncode == 0, lambda: server.status().stdout, WAIT_S)
    return server.status().stdout


def test_a_port_without_a_protocol_is_served(server):
    create(server, "bare", expose=["8000"])
    assert "kvstore.port" not in start_and_visit(server, "bare")


def test_a_range_does_not_keep_a_site_down(server):
    create(server, "range", expose=["8000", "9000-9002/tcp"], labels={"kvstore.port": "8000"})
    start_and_visit(server, "range")


def test_the_port_of_the_image_is_kept_with_a_warning(server):
    create(server, "both", image=EXPOSING_80, port=80, expose=["8000"])
    if "8000" not in json.loads(server.engine("inspect", "--format={{json .Config.ExposedPorts}}", "both")):
        pytest.skip("this Compose or Docker normalizes the port, so the container needs kvstore.port")
    start_and_visit(server, "both")
    warning = "both: requests go to port 80, but the container also exposes 8000; set the label kvstore.port"
    wait_for(lambda: warning in " ".join(server.status().stdout.split()), "the warning", WAIT_S)


def test_a_site_in_an_isolated_network_is_served_through_its_other_network(server):
    options = {
        "com.docker.network.bridge.gateway_mode_ipv4": "isolated",
        "com.docker.network.bridge.name": "isolated0",
    }
    definitions = {"back": {"internal": True, "driver_opts": options}, "front": {}}
    networks = {"back": {"priority": 1}, "front": {}}  # The container is created in `back`.
    create(server, "isolated", expose=["8000/tcp"], networks=networks, definitions=definitions)
    start_and_visit(server, "isolated")
    # Docker 20.10 ignores the gateway mode, and gives the host an address. That address is removed only now, because
    # without it the announcer would not find the container's interface, and would avoid the network for that reason.
    assert server.run("ip", "address", "flush", "dev", "isolated0").returncode == 0
    wait_for(lambda: server.get("isolated.example") == "served by isolated", server.log, WAIT_S)
