"""kvctl endpoint …: who answers is shown while others are silent, and without a leader."""

import asyncio

import pytest

from tests.unit.client.server import Peer, answers, serving
from tools.launcher.programs import program_path


@pytest.mark.parametrize("command", ["status", "health", "hashkv"])
async def test_a_silent_server_delays_no_line_of_others(command):
    async with serving(Peer.until_gone) as silent, serving(answers) as running:
        process = await asyncio.create_subprocess_exec(
            *(program_path("kvctl"), "endpoint", command, "--command-timeout=60s", "--dial-timeout=60s"),
            f"--endpoints={silent.endpoint},{running.endpoint}",
            stdout=asyncio.subprocess.PIPE,
        )
        line = (await process.stdout.readline()).decode()
        process.kill()
        await process.wait()
    assert line.startswith(running.endpoint)
