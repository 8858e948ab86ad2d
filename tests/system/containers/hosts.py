"""Two hosts as network namespaces, each with its own host name and Docker engine, connected by a veth pair.

Their containers mount this checkout and the test host's Python read-only, so no image has to be built.
"""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.system.containers.engine import Engine, running_engine
from tests.system.containers.image import ROOT
from tools.launcher.hosts import run_shell
from tools.launcher.waiting import wait_for

IMAGE = "mounted"
MOUNTS = sorted({f"{path}:{path}:ro" for path in ("/usr", ROOT, sys.prefix, sys.base_prefix)})


@dataclass
class Host:
    name: str
    address: str
    enter: list[str]  # the command prefix that runs a program on this host
    engine: Engine

    async def run(self, *command, check=True):
        """Runs a command on this host and returns its output."""
        result = await asyncio.to_thread(
            subprocess.run,
            [*self.enter, *command],
            env=self.engine.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert not check or result.returncode == 0, f"{command}: {result.stderr}"
        return result.stdout.strip()

    async def start_container(self, name, *options, command, image=IMAGE):
        mounts = [f"--volume={mount}" for mount in MOUNTS]
        words = ["run", "--detach", f"--name={name}", f"--env=PYTHONPATH={ROOT}", *mounts, *options]
        await self.run("docker", *words, image, *command)


@contextlib.contextmanager
def two_hosts():
    with new_namespaces() as first, new_namespaces() as second, contextlib.ExitStack() as engines:
        run_shell(f"ip link add eth0 netns {first} type veth peer name eth0 netns {second}")
        hosts = []
        for name, address, pid in (("alpha", "10.77.0.1", first), ("beta", "10.77.0.2", second)):
            enter = ["nsenter", f"--target={pid}", "--net", "--uts"]
            setup = (
                f"hostname {name}; ip addr add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"
            )
            run_shell(setup, enter=enter)
            flags = ["--tls=false", f"--host=tcp://{address}:2375"]  # only the other namespace can reach it
            hosts.append(Host(name, address, enter, engines.enter_context(running_engine(enter, flags))))
            # Build steps cannot have mounts, so they need a program in the image.
            import_image(hosts[-1].engine, IMAGE, shutil.which("sleep"))
        yield hosts


@contextlib.contextmanager
def new_namespaces():
    """Yields the ID of a process in new network and UTS namespaces."""
    with subprocess.Popen(["unshare", "--net", "--uts", "sleep", "infinity"]) as holder:
        try:
            for kind in ("net", "uts"):
                own, other = (f"/proc/{pid}/ns/{kind}" for pid in ("self", holder.pid))
                wait_for(
                    lambda own=own, other=other: os.readlink(own) != os.readlink(other), "new namespaces"
                )
            yield holder.pid
        finally:
            holder.kill()


def import_image(engine, image, program, files=None):
    """Creates an image that contains one program of the test host, with its libraries. `files` maps the paths of
    additional files to their text."""
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", program], text=True))
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory) / "root"
        for name in ("bin", "lib", "lib64"):
            (root / "usr" / name).mkdir(parents=True)
            (root / name).symlink_to(f"usr/{name}")
        for path in (program, *libraries):
            (root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, root / path[1:])
        for path, text in (files or {}).items():
            (root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            (root / path[1:]).write_text(text)
        archive = shutil.make_archive(f"{directory}/image", "tar", root)
        engine.docker("import", archive, image)
