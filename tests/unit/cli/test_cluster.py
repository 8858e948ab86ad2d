"""How long kvctl's commands for a cluster wait for its servers."""

import asyncio
import os
import pty

import pytest

from kvstore.cli.options import Settings
from kvstore.client.rpc.methods import COMPACT
from tests.support.programs import run_kvctl
from tests.unit.client.server import Peer, answering, answers, serving
from tools.launcher.programs import program_path


@pytest.mark.slow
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


@pytest.mark.parametrize(("flags", "is_long"), [((), True), (("--command-timeout=5s",), False)])
async def test_a_physical_compaction_may_outlast_the_default_timeout(flags, is_long):
    timeouts_s = {}

    @answering
    def record_timeout(peer, stream, fields, data):
        timeout = fields["grpc-timeout"]
        timeouts_s[fields[":path"]] = int(timeout[:-1]) * {"S": 1, "m": 1e-3, "u": 1e-6}[timeout[-1]]
        peer.answer(stream)

    async with serving(record_timeout) as server:
        words = ["compaction", "3", "--physical", f"--endpoints={server.endpoint}", *flags]
        assert await asyncio.to_thread(run_kvctl, words) == (0, b"compacted revision 3\n", b"")
    usual_s = Settings().command_timeout_s
    assert (timeouts_s.pop(COMPACT.path) > usual_s) == is_long
    assert all(timeout_s <= usual_s for timeout_s in timeouts_s.values())


@pytest.mark.slow
async def test_a_terminal_shows_that_a_physical_compaction_has_begun():
    controller, terminal = pty.openpty()
    with os.fdopen(controller, "rb", buffering=0) as screen, os.fdopen(terminal, "wb") as stderr:
        async with serving(answers) as server:
            process = await asyncio.create_subprocess_exec(
                *(program_path("kvctl"), "compaction", "3", "--physical", f"--endpoints={server.endpoint}"),
                stdout=asyncio.subprocess.PIPE,
                stderr=stderr,
            )
            assert await process.communicate() == (b"compacted revision 3\n", None)
        stderr.close()  # so that reading from an empty screen fails instead of blocking
        assert screen.readline() == b"compacting revision 3 ...\r\n"
