"""Signals while kvctl still loads its modules, or waits for its server."""

import asyncio
import gc
import signal
import subprocess
import sys

import pytest

from kvstore.cli import main
from kvstore.cli.options import Settings
from kvstore.cli.run import _reach
from tests.unit.client.server import Peer, serving
from tools.launcher.waiting import until

PROGRAM = """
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


@pytest.mark.parametrize("module", ["click", "kvstore.cli.commands.watch"])
def test_early_interrupt_ends_kvctl_without_a_traceback(module):
    words = [sys.executable, "-c", PROGRAM, "watch", "key", module]
    done = subprocess.run(words, capture_output=True, text=True)
    assert (done.stdout, done.stderr, done.returncode) == ("", "", -signal.SIGINT)


def test_process_1_of_a_container_ends_by_sigterm():
    program = (
        "import os; os.getpid, own = lambda: 1, os.getpid()\n"
        "import signal; from kvstore.cli.start import end_by_sigterm\n"
        "end_by_sigterm(); os.kill(own, signal.SIGTERM); signal.pause()"
    )
    assert subprocess.run([sys.executable, "-c", program]).returncode == 128 + signal.SIGTERM


def test_interrupt_within_a_class_statement(monkeypatch):
    """Python before 3.12 makes a RuntimeError of it."""

    def load(*_, **__):
        raise RuntimeError("Error calling __set_name__") from KeyboardInterrupt()

    monkeypatch.setattr(main.root, "main", load)
    assert main.main(["get", "key"]) == 130


async def test_interrupt_while_the_server_starts_leaves_no_error():
    told = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: told.append(context))
    async with serving(Peer.until_gone) as running:
        settings = Settings(endpoints=(running.endpoint,))
        async with settings.client() as client:
            reaching = asyncio.ensure_future(_reach(client, settings))
            await until(lambda: running.connections)
            reaching.cancel()
            await asyncio.wait((reaching,))
        await until(
            lambda: not any("reach" in str(task) for task in asyncio.all_tasks() - {asyncio.current_task()})
        )
        del reaching  # with what its frames hold
        gc.collect()
    assert told == []
