"""The command that `kvctl announce` runs: its signals, its terminal, and the readiness reported to systemd. These
tests need no store, because the command starts without one."""

import asyncio
import os
import pty
import shutil
import signal
import socket
import subprocess
import sys
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGWINCH
from types import SimpleNamespace

import pytest

from kvstore.services.readiness.shutdown import HANDLED, Shutdown, means_stop
from tools.launcher.process import Programs

ANNOUNCE = [
    sys.executable,
    "-m",
    "kvstore.cli.main",
    "--endpoints=127.0.0.1:1",
    "announce",
    "web",
    "--address=:1",
]


@pytest.fixture
async def programs():
    async with Programs() as started:
        yield started


async def announce(programs, *words, wrapper=(), **variables):
    return await programs.start("a", [*wrapper, *ANNOUNCE, *words], {"PYTHONUNBUFFERED": "1", **variables})


@pytest.mark.slow
async def test_nohup_applies_to_the_command(programs):
    """nohup(1) makes a command ignore SIGHUP."""
    nohup = shutil.which("nohup")
    assert nohup, "every POSIX system has nohup"
    announcer = await announce(programs, "--check=none", "--", "sleep", "60", wrapper=(nohup,))
    await announcer.wait_line("ready after")
    announcer.signal(signal.SIGHUP)
    announcer.signal(signal.SIGTERM)
    assert await announcer.wait_exit() == 128 + signal.SIGTERM  # the command survived SIGHUP


NOTIFIER = """
import os, socket, time
print("WATCHDOG_PID" in os.environ, os.environ["WATCHDOG_USEC"], flush=True)
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
time.sleep(60)
"""


async def test_systemd_is_told_when_the_command_is_ready(programs, tmp_path):
    """With Type=notify, READY=1 must come from the process that systemd started (systemd.service(5)). The command
    must not inherit WATCHDOG_PID, which would keep it from using the watchdog (sd_watchdog_enabled(3))."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(10.0)
        variables = {"NOTIFY_SOCKET": systemd.getsockname(), "WATCHDOG_PID": "1", "WATCHDOG_USEC": "30000000"}
        words = ["--check=notify", "--watchdog=2s", "--", sys.executable, "-c", NOTIFIER]
        announcer = await announce(programs, *words, **variables)
        await announcer.wait_line("^False 2000000$")
        await announcer.wait_line("ready after")
        assert systemd.recv(100) == b"READY=1"


def test_a_command_may_read_from_the_terminal():
    """The kernel stops a background process that reads from its terminal, so the command is brought to the
    foreground, together with the programs that it has started."""
    controller, terminal = pty.openpty()
    script = "line=$(head -n 1); echo got $line; exit 3"
    with subprocess.Popen(
        ["setsid", "--ctty", "--wait", *ANNOUNCE, "--check=none", "--", "sh", "-c", script],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
    ) as announcer:
        os.close(terminal)
        os.write(controller, b"hello\n")
        output = b""
        try:
            while data := os.read(controller, 4096):
                output += data
        except OSError:  # EIO: the last process has closed the terminal
            pass
        assert announcer.wait(10) == 3
    os.close(controller)
    assert b"got hello" in output


@pytest.mark.parametrize(
    ("stop_signal", "has_command", "has_terminal", "stops"),
    [
        # As process 1 of a container: nginx's image is stopped with SIGQUIT, Apache's with SIGWINCH.
        (None, True, False, {SIGTERM, SIGINT, SIGQUIT, SIGWINCH}),
        # On a terminal, SIGWINCH means that the window was resized.
        (None, True, True, {SIGTERM, SIGINT, SIGQUIT}),
        # An explicit stop signal leaves SIGQUIT to the command; Java prints a thread dump on it.
        (SIGTERM, True, False, {SIGTERM, SIGINT}),
        # HAProxy's image is stopped with SIGUSR1.
        (SIGUSR1, True, True, {SIGTERM, SIGINT, SIGUSR1}),
        # Without a command that could reload on SIGHUP, the signal means that the terminal was closed.
        (None, False, True, {SIGTERM, SIGINT, SIGQUIT, SIGHUP}),
    ],
)
def test_stop_signals(stop_signal, has_command, has_terminal, stops):
    situation = {"has_command": has_command, "has_terminal": has_terminal}
    assert {number for number in HANDLED if means_stop(number, stop_signal, **situation)} == stops


@pytest.mark.parametrize(("status", "is_hinted"), [(0, True), (1, False)])
async def test_a_command_that_exits_successfully_gets_a_hint_about_daemonizing(status, is_hinted):
    shutdown = Shutdown(None, has_terminal=False)
    exited = asyncio.get_running_loop().create_future()
    shutdown.watch(SimpleNamespace(exited=exited, killed_by=None))
    exited.set_result(status)
    assert ("start it in the foreground" in await shutdown.reason) == is_hinted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "status", "text", "is_warning"),
    [
        ("exit 3", 3, "exited with status 3", True),
        ("kill -KILL $$", 137, "was killed by SIGKILL", True),
        ("exit 159", 159, f"exited with status 159 ({signal.Signals(31).name})", True),
        ("kill -TERM $$", 143, "was killed by SIGTERM", False),
        ("trap 'exit 1' TERM; kill $PPID; sleep 60 & wait", 1, "", False),
    ],
)
def test_only_a_crash_of_the_command_is_a_warning(script, status, text, is_warning):
    command = [*ANNOUNCE, "--id=one", "--check=none", "--", "sh", "-c", script]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)
    [line] = [line.partition(" ")[2] for line in result.stderr.splitlines() if line.endswith(": withdrawing")]
    reason = f"the command {text}" if text else "SIGTERM received"
    assert (result.returncode, line) == (status, "warning: web/one: " * is_warning + f"{reason}: withdrawing")
