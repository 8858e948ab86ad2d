"""Signals and memory exhaustion while kvctl is still importing modules or waiting for its server."""

import asyncio
import gc
import signal
import subprocess
import sys

import pytest

from kvstore.cli.options import Settings
from kvstore.cli.run import _report_background_error, reach
from tests.unit.client.server import Peer, serving
from tools.launcher.waiting import until

INTERRUPTED_IMPORT_SCRIPT = """
import os, signal, sys

signal.signal(signal.SIGINT, signal.default_int_handler)

class Interrupt:
    module = sys.argv.pop()

    def find_spec(self, name, *_):
        if name == self.module:
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, Interrupt())
from kvstore.cli.start import main
sys.exit(main())
"""


@pytest.mark.parametrize(
    ("command", "module"),
    [("watch", "click"), ("watch", "kvstore.cli.commands.watch"), ("get", "google.protobuf")],
)
def test_early_interrupt_ends_kvctl_without_a_traceback(command, module):
    arguments = [command, "key", "--endpoints=127.0.0.1:1", module]
    words = [sys.executable, "-c", INTERRUPTED_IMPORT_SCRIPT, *arguments]
    result = subprocess.run(words, capture_output=True, text=True)
    assert (result.stdout, result.stderr, result.returncode) == ("", "", -signal.SIGINT)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags", [["--dial-timeout=9s"], ["--max-recv-bytes=99"]], ids=["fast path", "click and client"]
)
async def test_interrupt_while_a_request_waits(flags):
    async def interrupts(peer):
        await peer.greet()
        await peer.request()
        process.send_signal(signal.SIGINT)
        await peer.until_gone()

    async with serving(interrupts) as server:
        words = [
            "-c",
            INTERRUPTED_IMPORT_SCRIPT,
            "put",
            "k",
            "v",
            f"--endpoints={server.endpoint}",
            *flags,
            "",
        ]
        process = await asyncio.create_subprocess_exec(sys.executable, *words, stderr=subprocess.PIPE)
        assert (await process.communicate(), process.returncode, server.connections) == (
            (None, b"\n"),
            130,
            1,
        )


FAILING_IMPORT_SCRIPT = """
import sys

class Fail:
    error = eval(sys.argv.pop())

    def find_spec(self, name, *_):
        if name == "click":
            raise self.error

sys.meta_path.insert(0, Fail())
from kvstore.cli.start import main
sys.exit(main())
"""


@pytest.mark.parametrize(
    ("error", "is_memory"),
    [
        ("MemoryError()", True),
        ("ImportError('No module named click')", False),
    ],
)
def test_failed_allocation_is_reported_in_one_line(error, is_memory):
    result = subprocess.run(
        [sys.executable, "-c", FAILING_IMPORT_SCRIPT, "version", error], capture_output=True, text=True
    )
    assert result.returncode == 1
    assert result.stderr.startswith("Error: out of memory" if is_memory else "Traceback")


async def test_failed_allocation_in_a_callback_has_no_traceback(capsys, caplog):
    loop = asyncio.get_running_loop()
    _report_background_error(loop, {"exception": MemoryError()})
    assert "out of memory" in capsys.readouterr().err and not caplog.records
    _report_background_error(loop, {"exception": ValueError("a bug")})
    assert "ValueError: a bug" in caplog.text


def test_process_1_of_a_container_ends_by_sigterm():
    program = (
        "import os; os.getpid, own = lambda: 1, os.getpid()\n"
        "import signal; from kvstore.cli.start import end_by_sigterm\n"
        "end_by_sigterm(); os.kill(own, signal.SIGTERM); signal.pause()"
    )
    assert subprocess.run([sys.executable, "-c", program]).returncode == 128 + signal.SIGTERM


async def test_interrupt_while_the_server_starts_leaves_no_error():
    loop_errors = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: loop_errors.append(context))
    async with serving(Peer.until_gone) as server:
        settings = Settings(endpoints=(server.endpoint,))
        async with settings.client() as client:
            connect_task = asyncio.ensure_future(reach(client, settings))
            await until(lambda: server.connections)
            connect_task.cancel()
            await asyncio.wait((connect_task,))
        await until(
            lambda: not any("reach" in str(task) for task in asyncio.all_tasks() - {asyncio.current_task()})
        )
        del connect_task  # also frees the objects that its frames refer to
        gc.collect()
    assert loop_errors == []
