"""Runs the commands of docs/how-to/daily-work.md word for word on three hosts."""

import os
import shlex

from tests.system.availability.engines import IMAGE
from tests.system.availability.site import APPLICATION
from tests.system.availability.tutorial import PAGE as TUTORIAL
from tests.system.availability.visitors import APPLICATION_PORT
from tools.code_blocks import blocks

PAGE = TUTORIAL.parents[1] / "how-to/daily-work.md"


async def follow_guide(fleet):
    """Follows the guide on a TutorialFleet that has been started, and checks the result of each step."""
    setup, deploy, roll_back, drain, undrain, begin, end = (block.text for block in blocks(PAGE.read_text()))
    first, _, last = fleet.hosts
    path = f"{_write_ssh(fleet)}:{fleet.product.bin}:{os.environ['PATH']}"
    recipe, variables = fleet.recipe, fleet.directory / "variables"
    variables.touch()

    async def run(commands):
        script = f"cd {fleet.directory}/shop; . {variables}\n{setup}{commands}echo live=$live >{variables}"
        environment = first.engine.environment | {"PATH": path}
        shell = await fleet.programs.start("guide", ["bash", "-ec", script], environment)
        assert await shell.wait_exit() == 0, commands

    for commands, version in ((deploy, "v2"), (roll_back, "v1")):
        await run(commands)
        await recipe.assert_only(version)

    fleet.entrances.remove(last)
    await run(drain)
    assert (fleet.directory / f"{last.address}.reboot").exists()
    await last.reboot()
    await run(undrain)
    fleet.entrances.append(last)
    await recipe.assert_only("v1")

    await first.docker("tag", IMAGE, f"{IMAGE}:maintenance")
    await run(begin)
    await fleet.until_served(1, "maintenance")
    await run(end)
    await recipe.assert_only("v1")


def _write_ssh(fleet):
    """Returns a directory whose `ssh` runs docker on the engine of the named host, and records a reboot. The test's
    image is empty, so `docker run` gets the application's mounts and command."""
    engines = "".join(
        f"*{host.address}) host={host.address} DOCKER_HOST={host.engine.url};; " for host in fleet.hosts
    )
    mounts = " ".join(f"--volume={path}:{path}:ro" for path in ("/usr", APPLICATION, fleet.switches))
    application = shlex.join(fleet.application("maintenance", APPLICATION_PORT))
    (program := fleet.directory / "guide-bin/ssh").parent.mkdir()
    program.write_text(f"""#!/bin/sh
until [ "$host" ]; do case $1 in {engines} esac; shift; done
export DOCKER_HOST
case "$1 $2" in
    "reboot ") touch {fleet.directory}/$host.reboot;;
    "docker run") shift 2; exec docker run {mounts} "$@" {application};;
    *) exec sh -c "$*";;
esac
""")
    program.chmod(0o755)
    return program.parent
