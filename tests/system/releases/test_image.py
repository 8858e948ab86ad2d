"""Builds and runs the image of `kvctl deploy` with the commands in docs/reference/deploy.md."""

import contextlib
import re
import subprocess

import pytest

from tests.system.containers.engine import running_engine
from tests.system.containers.image import ROOT, build_all
from tests.system.releases.hosts import Network, poll
from tests.system.releases.site import Site
from tools.code_blocks import blocks
from tools.launcher.programs import require_program, require_root

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1200)]
SECTION = (ROOT / "docs/reference/deploy.md").read_text().partition("## Run the command in a container")[2]
BUILD, RUN = (block.text.strip() for block in blocks(SECTION) if block.language == "sh")
OPERATOR_BRIDGE = "172.30.0"


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """An archive of the image. Its build installs packages, so it runs outside the isolated network."""
    require_root("start a Docker engine")
    archive = tmp_path_factory.mktemp("image") / "image.tar"
    with running_engine() as engine:
        build_all(engine)
        build = BUILD.replace("docker build", "docker build --network=host")  # This engine has no bridge.
        subprocess.run(["sh", "-c", build], cwd=ROOT, env=engine.environment, check=True, timeout=600)
        engine.docker("save", f"--output={archive}", "kvstore-deploy", timeout_s=300.0)
    yield archive
    archive.unlink()


@pytest.fixture
def one_host(tmp_path):
    """A network whose only host runs `kvctl up` in Docker."""
    with contextlib.ExitStack() as stack:
        network = Network(stack, tmp_path)
        host = network.add_host()
        host.start_up(f"--address {host.address}")
        host.wait_ready()
        yield network


def deploy_and_roll_back(site, image, command):
    """Deploys v1 and v2, and rolls back, with variants of the command that deploys v2."""
    site.machine.run(f"docker load --input={image}")

    def run(script):
        print(site.machine.run(script, site.folder))

    run(command.replace("VERSION=v2", "VERSION=v1"))
    with site.visited("v1", "v2"):
        run(command)
        site.assert_runs("web v2", "worker v2")
        assert site.get() == "v2"
        run(command.replace("-e VERSION=v2 ", "") + " --rollback")
    site.assert_runs("web v1", "worker v1")
    assert site.get() == "v1"
    assert site.migrations() == ["v1 began", "v1 ended", "v2 began", "v2 ended"]


def test_with_an_ssh_agent(image, one_host):
    operator, (host,) = one_host.operator, one_host.hosts
    one_host.start_ssh()
    flags = ["--bridge=", f"--bip={OPERATOR_BRIDGE}.1/24", "--host=unix:///run/docker.sock"]
    operator.stack.enter_context(running_engine(operator.enter, flags))
    # The engine does not masquerade its containers' addresses, so the host needs a route back to them.
    host.run(f"ip route add {OPERATOR_BRIDGE}.0/24 via 10.0.0.100")
    operator.environment |= {"HOME": str(operator.folder), "SSH_AUTH_SOCK": "/run/agent"}
    agent = operator.start(require_program("ssh-agent"), "-D", "-a", "/run/agent")
    poll(lambda: operator.attempt(f"ssh-add {one_host.folder}/key")[0] == 0, agent.log_tail)
    operator.run(f"install -D {one_host.folder}/known_hosts ~/.ssh/known_hosts")
    deploy_and_roll_back(Site(operator, [host], "shop"), image, RUN)


def test_with_the_local_engine(image, one_host):
    (host,) = one_host.hosts
    mount = "-v /var/run/docker.sock:/var/run/docker.sock"
    command, count = re.subn(r'-v "\$SSH_AUTH_SOCK.*known_hosts:ro', mount, RUN, flags=re.DOTALL)
    assert count == 1
    deploy_and_roll_back(Site(host, [host], "shop"), image, command)
