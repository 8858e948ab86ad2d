"""`kvctl deploy` on a host with rootful Podman, which Docker's CLI and Compose reach through DOCKER_HOST."""

import contextlib
import shlex

import pytest

from tests.system.containers.servers import PODMAN_SETTINGS
from tests.system.releases.hosts import UP, Host, Network, poll
from tests.system.releases.site import Site
from tools.launcher.programs import require_program

pytestmark = [pytest.mark.deep, pytest.mark.timeout(600)]
URL = "unix:///run/podman/podman.sock"


class Podman:
    """The Podman service of a host."""

    def __init__(self, host):
        for program in ("podman", "iptables"):
            require_program(program)
        self._host = host
        (settings := host.folder / "containers.conf").write_text(PODMAN_SETTINGS)
        host.environment |= {"CONTAINERS_CONF": str(settings), "STORAGE_DRIVER": "vfs", "DOCKER_HOST": URL}
        host.run("mkdir /run/podman; mount -t tmpfs tmpfs /dev/shm; mount -t tmpfs tmpfs /var/tmp")
        service = host.start("podman", "system", "service", "--time=0", URL)
        host.stack.callback(self.clear)
        poll(lambda: host.attempt("docker version")[0] == 0, service.log_tail)

    def docker(self, *words):
        """Runs a docker command. Imported images get the names that they would have after a pull."""
        if words[0] == "import":
            return self._host.run(shlex.join(["podman", *words[:-1], f"docker.io/library/{words[-1]}"]))
        return self._host.run(shlex.join(["docker", *words]))

    def clear(self):
        self._host.run("podman rm --all --force --time=0; podman network prune --force")


class PodmanHost(Host):
    def _start_engine(self):
        return Podman(self)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        host = Network(stack, tmp_path_factory.mktemp("podman")).add_host(PodmanHost)
        host.start_up("", in_docker=False)
        host.wait_ready()
        yield host


@pytest.fixture
def site(host, name):
    yield Site(host, [host], name)
    host.engine.clear()


def test_a_range_of_ports_is_refused(site, host):
    for flags in (["--dry-run"], []):
        output = site.deploy("v1", *flags, status=1)
        assert "local runs Podman, which cannot choose a port from a range" in output
        assert "remove `ports`" in output and "Nothing was changed." in output
    site.assert_runs()
    assert site.migrations() == []
    assert host.kvctl(f"get /kvstore/deployments/{site.name}") == ""
    host.run(f"test ! -e {UP}/releases/{site.name}")


def test_deploy_fail_and_roll_back(site):
    del site.services["web"]["ports"]
    site.deploy("v1")
    with site.visited("v1", "v2"):
        site.deploy("v2")
        site.assert_runs("web v2", "worker v2")
        (site.signals / "v3.worker-crashes").touch()
        assert "the worker of v3 cannot start" in site.deploy("v3", status=1)
        site.assert_runs("web v2", "worker v2")
        assert site.get() == "v2"
        site.deploy("", "--rollback")
    site.assert_runs("web v1", "worker v1")
    assert site.get() == "v1"
    assert site.migrations() == [f"v{n} {event}" for n in (1, 2, 3) for event in ("began", "ended")]
