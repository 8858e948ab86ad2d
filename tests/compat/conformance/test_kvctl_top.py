"""kvctl top in a pseudo-terminal, with a real member."""

import contextlib
import fcntl
import json
import os
import pty
import signal
import struct
import subprocess
import termios
import time

import pytest

from kvstore.catalog.instance import Instance, State, encode
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import clean_environment, program_path

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def endpoint():
    with running_cluster("kvstore") as cluster:
        yield cluster.endpoints[0]


def announce(endpoint, name, state):
    instance = Instance("web", name, "10.0.0.1:80", state=state)
    assert (
        run_kvctl(["--endpoints", endpoint, "put", instance.key.decode(), encode(instance).decode()])[0] == 0
    )


class Terminal:
    """Runs a command in a pseudo-terminal of 80 columns and 24 lines. `seen` is the output that has been read so
    far."""

    def __init__(self, command):
        self.master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        self.initial_attributes = termios.tcgetattr(slave)
        self.slave = slave
        self.seen = ""

        def take_terminal():
            os.setsid()
            fcntl.ioctl(slave, termios.TIOCSCTTY, 0)

        self.process = subprocess.Popen(
            command,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            env={**clean_environment(), "TERM": "xterm"},
            preexec_fn=take_terminal,
        )

    def wait_for(self, text, limit_s=30.0):
        os.set_blocking(self.master, False)
        deadline = time.monotonic() + limit_s
        while text not in self.seen:
            assert time.monotonic() < deadline, self.seen
            with contextlib.suppress(BlockingIOError):
                self.seen += os.read(self.master, 65536).decode(errors="replace")
            time.sleep(0.02)

    def press(self, key):
        os.write(self.master, key)


@pytest.mark.parametrize("key", [b"q", b"\x03"], ids=["q", "Ctrl-C"])
def test_top_updates_and_restores_the_terminal(endpoint, key):
    announce(endpoint, "first", State.READY)
    terminal = Terminal([program_path("kvctl"), "--endpoints", endpoint, "top"])
    terminal.wait_for("first")
    new_instance = f"later-{key[0]}"
    announce(endpoint, new_instance, State.STARTING)
    terminal.wait_for(new_instance)
    terminal.press(key)
    terminal.wait_for("\x1b[?1049l")  # leaves the alternate screen
    assert terminal.process.wait(20) == 0
    assert termios.tcgetattr(terminal.slave) == terminal.initial_attributes
    assert "Traceback" not in terminal.seen
    os.close(terminal.master)
    os.close(terminal.slave)


def test_top_prints_one_json_object_for_scripts(endpoint):
    announce(endpoint, "first", State.READY)
    status, out, _ = run_kvctl(["--endpoints", endpoint, "top", "--once", "-w", "json"])
    overview = json.loads(out)
    assert (status, overview["leader"], overview["members"][0]["lag"]) == (0, "m1", 0)
    assert {"127.0.0.1"} == {client["address"] for client in overview["clients"]}
    assert {"service": "web", "instance": "first", "state": "ready"}.items() <= overview["instances"][
        0
    ].items()


def test_top_prints_lines_until_interrupted(endpoint):
    command = [program_path("kvctl"), "--endpoints", endpoint, "top", "-w", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=clean_environment()) as process:
        assert json.loads(process.stdout.readline())["writes_per_second"] is not None
        assert json.loads(process.stdout.readline())["leader"] == "m1"
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == 130
