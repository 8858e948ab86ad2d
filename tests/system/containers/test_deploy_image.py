"""The image for `kvctl deploy` has the programs that the command needs."""

import subprocess

from tests.system.containers.image import ROOT
from tests.system.releases.site import COMPOSE_FILE


def test_the_image_reads_the_file_and_reaches_the_engine(clean_engine, tmp_path):
    engine = clean_engine
    with (ROOT / "deploy/image/deploy.Dockerfile").open() as file:
        command = ["docker", "build", "--network=host", "--tag=kvstore-deploy", "-"]
        subprocess.run(command, stdin=file, env=engine.environment, check=True, timeout=600)
    options = ["--rm", "--network=none", f"--volume={tmp_path}:/shop", "--workdir=/shop", "--env=VERSION=v1"]
    options.append(f"--volume={engine.url.removeprefix('unix://')}:/var/run/docker.sock")
    for text, error in (
        (COMPOSE_FILE, "ssh: connect to host 10.0.0.1 port 22"),
        (COMPOSE_FILE.replace("x-hosts", "x-unused"), "local: cannot find `kvctl up`"),
    ):
        (tmp_path / "compose.yaml").write_text(text)
        assert error in engine.run_docker("run", *options, "kvstore-deploy").stderr
