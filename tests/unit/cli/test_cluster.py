"""kvctl endpoint prints each endpoint's result as it arrives, without waiting for silent endpoints."""

import asyncio

import pytest

from tests.unit.client.server import Peer, answers, serving
from tools.launcher.programs import program_path


@pytest.mark.parametrize("command", ["status", "health", "hashkv"])
async def test_a_silent_server_does_not_delay_the_output_for_others(command):
    async with serving(Peer.until_gone) as silent_server, serving(answers) as healthy_server:
        process = await asyncio.create_subprocess_exec(
            *(program_path("kvctl"), "endpoint", command, "--command-timeout=60s", "--dial-timeout=60s"),
            f"--endpoints={silent_server.endpoint},{healthy_server.endpoint}",
            stdout=asyncio.subprocess.PIPE,
        )
        line = (await process.stdout.readline()).decode()
        process.kill()
        await process.wait()
    assert line.startswith(healthy_server.endpoint)
