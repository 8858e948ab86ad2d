"""A command never outlives its `kvctl lock`, and keeps its terminal and open files."""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import KVCTL, clean_environment
from tools.launcher.waiting import wait_for

MODES = pytest.mark.parametrize("flags", [(), ("--stop-on-loss",)], ids=["plain", "stop-on-loss"])


@pytest.fixture(scope="module")
def endpoints():
    with running_cluster() as cluster:
        yield f"--endpoints={cluster.endpoints[0]}"


@pytest.fixture
def lock(endpoints, request):
    """Yields a function that starts a shell script under a lock that is named after the test."""
    with contextlib.ExitStack() as stack:

        def start(script, *flags, prefix=("setsid",), **options):
            command = [
                *prefix,
                *KVCTL,
                endpoints,
                "lock",
                request.node.name,
                *flags,
                "--",
                "bash",
                "-c",
                script,
            ]
            options = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | options
            process = stack.enter_context(
                subprocess.Popen(command, text=True, env=clean_environment(), **options)
            )
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("send", [os.kill, os.killpg])
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM, signal.SIGKILL])
def test_no_descendant_survives_kvctl(lock, flags, send, number):
    holder = lock("(setsid sleep 60 &); sleep 60 & sleep 0.2; echo on; wait", *flags)
    assert holder.stdout.readline() == "on\n"
    send(holder.pid, number)
    holder.communicate(timeout=20)  # This returns only when no process has the pipes open.
    assert holder.returncode == (-number if number == signal.SIGKILL else 128 + number)


@pytest.mark.slow
def test_a_stubborn_command_is_gone_before_the_next_holder_starts(lock):
    holder = lock("trap '' TERM; echo $$; sleep 60", "--ttl=5")
    pid = int(holder.stdout.readline())
    holder.kill()
    assert lock(f"test ! -e /proc/{pid}").wait(30) == 0


@pytest.mark.slow
def test_with_stop_on_loss_a_suspended_kvctl_suspends_its_command(lock):
    holder = lock("echo $$; read; echo $REPLY; read", "--ttl=6", "--stop-on-loss")
    status = Path(f"/proc/{int(holder.stdout.readline())}/status")
    holder.send_signal(signal.SIGSTOP)
    wait_for(lambda: "(stopped)" in status.read_text(), "the command is suspended")
    holder.send_signal(signal.SIGCONT)
    print("resumed", file=holder.stdin, flush=True)
    assert holder.stdout.readline() == "resumed\n"
    holder.send_signal(signal.SIGSTOP)
    assert lock(f"grep -q stopped {status}").wait(30) == 0
    holder.send_signal(signal.SIGCONT)
    assert holder.wait(20) == 1 and not status.exists()


@MODES
def test_a_missing_program_is_named(lock, endpoints, flags):
    result = subprocess.run(
        [*KVCTL, endpoints, "lock", "absent", *flags, "--", "/absent"], capture_output=True
    )
    assert (result.returncode, result.stderr) == (1, b"Error: /absent: No such file or directory\n")


@MODES
def test_the_command_has_the_terminal_and_the_open_files(lock, flags):
    (keyboard, terminal), (reader, writer) = os.openpty(), os.pipe()
    os.write(keyboard, b"typed\n")
    os.write(writer, b"piped\n")
    script = f"head -1 /dev/tty; head -1 <&{reader}"
    holder = lock(script, *flags, prefix=("setsid", "--ctty"), stdin=terminal, pass_fds=[reader])
    assert holder.communicate(timeout=20) == ("typed\npiped\n", "")
    for descriptor in (keyboard, terminal, reader, writer):
        os.close(descriptor)


def test_every_signal_is_forwarded(lock):
    holder = lock("trap 'echo term' TERM; echo on; for _ in {1..600}; do sleep 0.05; done")
    assert holder.stdout.readline() == "on\n"
    for _ in range(2):
        holder.terminate()
        assert holder.stdout.readline() == "term\n"
    holder.send_signal(signal.SIGHUP)
    assert holder.wait(20) == 128 + signal.SIGHUP


def test_a_command_that_exits_by_itself_may_leave_a_daemon(lock):
    holder = lock("cat <&0 &")
    assert holder.wait(20) == 0
    assert holder.communicate("alive", timeout=20)[0] == "alive"


def test_the_wait_can_be_limited(lock, endpoints, request):
    holder = lock("echo on; read", "--wait=0")
    assert holder.stdout.readline() == "on\n"
    for limit in ("0", "100ms"):
        other = lock("echo ran", f"--wait={limit}")
        output, error = other.communicate(timeout=20)
        assert (other.returncode, output) == (75, "") and "is held by another client" in error
    assert len(run_kvctl([endpoints, "get", request.node.name, "--prefix", "--keys-only"])[1].split()) == 1
