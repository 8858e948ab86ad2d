"""The hosts that the tests of one module share. Each test deploys its own project."""

import contextlib
import os
import re
from pathlib import Path

import pytest

from tests.system.releases.hosts import Network
from tests.system.releases.site import Site


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """One host with `kvctl up` in Docker, on which the operator is logged in."""
    with contextlib.ExitStack() as stack:
        host = Network(stack, tmp_path_factory.mktemp("server")).add_host()
        host.start_up("")
        host.wait_ready()
        yield host


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    """Three hosts with SSH. The first has the member, and the second runs `kvctl up` outside Docker."""
    with contextlib.ExitStack() as stack:
        network = Network(stack, tmp_path_factory.mktemp("network"))
        first, second, third = (network.add_host() for _ in range(3))
        first.start_up(f"--address {first.address}")
        network.start_ssh()
        first.wait_ready()
        token = first.kvctl("host token").splitlines()[0]
        second.start_up("", token, in_docker=False)
        third.start_up("", token)
        second.wait_ready()
        third.wait_ready()
        yield network


@pytest.fixture
def name(request):
    return re.sub("[^a-z0-9]+", "-", request.node.name.removeprefix("test_"))[-30:].strip("-")


@pytest.fixture
def site(server, name):
    yield Site(server, [server], name)
    remove_projects(server)


@pytest.fixture
def fleet(network, name):
    yield Site(network.operator, network.hosts, name)
    for host in network.hosts:
        remove_projects(host)


def remove_projects(host):
    host.run(
        "docker ps -aq --filter label=com.docker.compose.project | xargs -r docker rm -f; docker network prune -f"
    )


def pytest_collection_modifyitems(config, items):
    """Leaves the deep tests to `make verify-containers`, which sets CONTAINERS."""
    if not os.environ.get("CONTAINERS"):
        here = Path(__file__).parent
        omitted = [item for item in items if item.path.parent == here and item.get_closest_marker("deep")]
        config.hook.pytest_deselected(items=omitted)
        items[:] = [item for item in items if item not in omitted]
