"""Every kvctl command runs against an empty store, no match, an unreachable store, a restricted user and a closed pipe.

Invariant: no command prints a traceback, and a command that fails says why, unless its stdout is a closed pipe.
"""

import itertools
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.depth import sample
from tests.support.fixtures.cli_examples import EXAMPLES, LONG_RUNNING
from tests.support.fixtures.cli_options import COMMANDS
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.process import thread_states
from tools.launcher.programs import clean_environment
from tools.launcher.waiting import wait_for

KVCTL = (sys.executable, "-m", "kvstore.cli")
"""The entry point of the installed kvctl. Unlike kvstore.cli.main, it handles Ctrl-C during its imports."""
RUNS_FOR_S = 2.5
"""A command that is still running after this time is interrupted as soon as it is idle."""
UNREACHABLE_ADDRESS = "127.0.0.1:1"
INVOCATIONS = {
    **EXAMPLES,
    **{name: shlex.split(f"{name} {flags}") for name, flags in LONG_RUNNING.items()},
    **{
        name: shlex.split(f"{name} {flags}")
        for name, flags in {
            "snapshot restore": "--archive file://{dir}/archive",
            "snapshot status": "template",
            "discard-history": "--data-dir {dir}",
            "archive list": "file://{dir}/archive",
            "archive verify": "file://{dir}/archive --restore",
            "archive recover": "file://{dir}/archive app/ --prefix --yes",
            "migrate": f"--from {UNREACHABLE_ADDRESS}",
            "make-mirror": UNREACHABLE_ADDRESS,
            "announce docker": "--engine unix://{dir}/none.sock",
            "announce folder": "{dir}/archive",
            "up": "--dir {dir}/up --engine none --listen 127.0.0.1:0",
            "status": "",
            "console": "--port 0",
            "undo": "--revision 2 --yes",
            "diff": "--revision 1",
            "route xds-bootstrap": f"grpc --server {UNREACHABLE_ADDRESS}",
            "services password": "team",
            "completion": "bash",
            "certs init": "127.0.0.1",
            "certs create-ca": "",
            "certs create-member": "127.0.0.2",
            "certs create-client": "alice",
            "certs list": "",
            "certs renew": "",
            "certs revoke": "alice",
            "certs status": "",
            **{f"certs rotate-ca {stage}": "" for stage in ("start", "reissue", "finish")},
            "host adopt": "--dir absent",
            "host recover": "--dir absent",
            "host settings": "--dir absent",
            "host list": "",
            "host remove": "web",
            "host token": "",
            "host add": "127.0.0.2",
            **{f"host {verb}": "127.0.0.1 127.0.0.2" for verb in ("replace", "move")},
            "context list": "",
            "context set": f"a --endpoints {UNREACHABLE_ADDRESS}",
            "context use": "a",
            "context delete": "a",
            "version": "",
            "options": "",
            "help": "",
        }.items()
    },
}
SITUATIONS = ("empty store", "no match", "unreachable store", "restricted user", "closed pipe")


def test_no_command_is_left_out():
    assert set(INVOCATIONS) == {name for name, _ in COMMANDS}


@contextmanager
def store(situation):
    """Yields the flags that put a command into a situation."""
    if situation == "unreachable store":
        yield [f"--endpoints={UNREACHABLE_ADDRESS}", "--command-timeout=200ms"]
        return
    with running_cluster(flags=("--bcrypt-cost", "4")) as cluster:
        flags = [f"--endpoints={cluster.endpoints[0]}"]
        setup = {
            "no match": ["put other 1", "del other", "put other/key 2", "compaction 3"],
            "closed pipe": [
                "put greeting hello",
                "put app/db 1",
                "put app/db 2",
                "user add alice:p",
                "role add reader",
            ],
            "restricted user": [
                *(
                    "put own/key 1",
                    "put app/db 1",
                    "user add root:p",
                    "user grant-role root root",
                    "user add bob:p",
                ),
                *(
                    "role add own",
                    "role grant-permission own readwrite own/ --prefix",
                    "user grant-role bob own",
                ),
                "auth enable",
            ],
        }
        for words in setup.get(situation, ()):
            assert run_kvctl([*flags, *words.split()])[0] == 0
        yield [*flags, "--user=bob:p"] if situation == "restricted user" else flags


def exit_problem(name, flags, situation, directory):
    """Runs a command, and returns a description of the problem if it crashed or failed silently, or else None."""
    words = [word.replace("{dir}", str(directory)) for word in INVOCATIONS[name]]
    reader, writer = os.pipe()
    os.close(reader)
    with subprocess.Popen(
        [*KVCTL, *flags, *words],
        stdin=subprocess.PIPE,
        stdout=writer if situation == "closed pipe" else subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=directory,
        env=clean_environment(),
    ) as process:
        os.close(writer)
        try:
            out, err = process.communicate(b"\n\n\n" if name == "txn" else b"p\np\n", timeout=RUNS_FOR_S)
            is_silent = process.returncode and not (err or out) and situation != "closed pipe"
        except subprocess.TimeoutExpired:
            try:
                # A command that waits for a CPU or the disk of a busy host has not reached what is tested yet.
                wait_for(lambda: thread_states(process.pid).isdisjoint("RD"), f"{name} to be idle")
                process.send_signal(signal.SIGINT)
                err, is_silent = process.communicate(timeout=30)[1], False
            finally:
                process.kill()
    text = err.decode(errors="replace")
    if is_silent or re.search(
        r"Traceback|Exception ignored|never retrieved|was destroyed|--help' for usage", text
    ):
        return f"{name}: status {process.returncode}: {text[-600:]}"
    return None


def check(situation, names, directory):
    (directory / "template").touch()
    (directory / "archive").mkdir()
    with store(situation) as flags:
        problems = [problem for name in names if (problem := exit_problem(name, flags, situation, directory))]
    assert not problems, "\n".join(problems)


@pytest.mark.slow
@pytest.mark.parametrize("situation", SITUATIONS)
def test_some_commands(situation, tmp_path):
    offset = SITUATIONS.index(situation)
    check(situation, sample([*itertools.islice(INVOCATIONS, offset, None)], 4), tmp_path)


@pytest.mark.deep
@pytest.mark.timeout(900)
@pytest.mark.parametrize("situation", SITUATIONS)
def test_every_command(situation, tmp_path):
    check(situation, INVOCATIONS, tmp_path)
