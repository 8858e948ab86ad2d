"""docs/how-to/containers.md: its commands are run as they stand, and print what it says they print."""

import re

from kvstore.services.readiness.docker.labels import FIELDS, PREFIX, SERVICE
from tests.support.containers import docker, until_announced
from tests.support.pages import run
from tests.system.containers.image import ROOT
from tools.launcher.ports import free_ports

PAGE = ROOT / "docs/how-to/containers.md"


def test_commands_print_the_output_on_the_page(cleared, tmp_path):
    replaced = {
        # Where this run has the member, which is not the image's default.
        "-v kvdata": "-e KVSTORE_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 -v kvdata",
        "services wait web": "services wait web 2>/dev/null",  # it tells of changes
    }
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    run(
        "docs/how-to/containers.md",
        tmp_path,
        replaced=replaced,
        endpoints=[endpoint],
        variables={"DOCKER_HOST": cleared.url},
    )


async def test_an_image_of_ones_own_is_announced(cleared, env, tmp_path):
    """The page's Dockerfile. Its program runs with the Python of its base, which has its packages."""
    (lines,) = re.findall(r"```dockerfile\n(.*?)```", PAGE.read_text(), re.DOTALL)
    port = str(free_ports(1)[0])
    lines = lines.replace('"web"', f'"{env.service}"').replace("8000", port)
    (tmp_path / "Dockerfile").write_text(lines)
    await docker(cleared, "build", "--tag=own", str(tmp_path))
    options = ["--detach", "--name=own", "--network=host", f"--env=KVCTL_ENDPOINTS={env.endpoint}"]
    await docker(cleared, "run", *options, "own")
    await until_announced(env, **{f"p{port}": "ready"})
    prefix = await docker(cleared, "exec", "own", "python", "-c", "import sys; print(sys.prefix)")
    assert prefix != "/opt/kvstore"


def test_page_documents_every_label():
    assert {SERVICE, *(PREFIX + field for field in FIELDS)} <= set(
        re.findall(r"`(kvstore\.[a-z]+)`", PAGE.read_text())
    )
