"""`kvctl deploy` through SSH, to a host that boots with systemd and runs the unit of the Debian package."""

import contextlib
import shutil

import pytest

from tests.system.containers.engine import running_engine
from tests.system.deploy.booted import booted, package
from tests.system.deploy.fleet import FIRST_HOST
from tests.system.releases.hosts import UP, Network, import_images, project_containers
from tests.system.releases.site import Site
from tools.launcher.programs import require_program

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1200)]
ENGINE_SOCKET = "/srv/docker.sock"


class SystemdHost:
    """A booted host with Debian's SSH server. Its Docker engine shares only its network and a socket with it."""

    def __init__(self, stack, folder, number):
        self.name, self.address = f"host{number}", f"10.0.0.{number}"
        machine = stack.enter_context(booted())
        self.pid, self.run, root = machine.pid, machine.check_output, machine.root
        flags = ["--bridge=", "--bip=172.17.0.1/16", f"--host=unix://{root}{ENGINE_SOCKET}"]
        self.engine = stack.enter_context(running_engine(machine.enter_network, flags))
        import_images(self.engine, folder)
        shutil.copy(require_program("docker"), root / "usr/bin")
        shutil.copy(package(folder), root / "kvstore.deb")
        shutil.copy(folder / "key", root / "etc/ssh/ssh_host_ed25519_key")
        shutil.copy(folder / "key.pub", root / "etc/ssh/ssh_host_ed25519_key.pub")
        self.run(
            f"""ln -s {ENGINE_SOCKET} /run/docker.sock
            install -D -m 600 /etc/ssh/ssh_host_ed25519_key.pub /root/.ssh/authorized_keys
            systemctl restart ssh
            dpkg --install /kvstore.deb"""
        )

    def containers(self, project):
        return project_containers(self.engine, project)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.delenv("KVCTL_CONFIG")  # Commands on the host would inherit it, and miss the unit's context.
    with contextlib.ExitStack() as stack:
        network = Network(stack, tmp_path)
        network.create_key()
        enable = FIRST_HOST.replace("--acme-email admin@shop.example", "--listen :80")
        assert "acme" not in enable
        network.add_host(SystemdHost).run(enable)
        yield Site(network.operator, network.hosts, "shop")


def test_deploy_and_roll_back(site):
    (host,) = site.hosts
    show_unit = "systemctl show --property=ActiveState,InvocationID kvstore-up"
    assert "ActiveState=active" in (unit := host.run(show_unit))
    site.deploy("v1")
    with site.visited("v1", "v2"):
        site.deploy("v2")
        site.assert_runs("web v2", "worker v2")
        assert site.get() == "v2"
        assert host.run(f"stat --format='%U %a' {UP}/releases/shop/*").splitlines() == 2 * ["root 600"]
        site.deploy("", "--rollback")
    site.assert_runs("web v1", "worker v1")
    assert site.get() == "v1"
    assert site.migrations() == ["v1 began", "v1 ended", "v2 began", "v2 ended"]
    assert host.run(show_unit) == unit
