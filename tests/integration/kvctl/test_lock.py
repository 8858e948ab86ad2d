"""A command never outlives its `kvctl lock`, and keeps its terminal and open files."""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from kvstore.cli.tethered.guardian import KILL_AFTER_S
from kvstore.client import Op
from kvstore.client.sync import Client
from tests.support.programs import run_kvctl
from tools.launcher.cluster import new_member, running_cluster
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL, clean_environment
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.slow

MODES = pytest.mark.parametrize("flags", [("--stop-on-loss=false",), ()], ids=["plain", "stop-on-loss"])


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


def test_long_running_commands_outlast_a_restart():
    with running_cluster() as cluster, contextlib.ExitStack() as stack, Client(cluster.endpoints) as client:

        def start(*arguments):
            command = [*KVCTL, f"--endpoints={cluster.endpoints[0]}", *arguments]
            process = subprocess.Popen(command, text=True, env=clean_environment(), stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        holder = start("lock", "job")
        assert holder.stdout.readline().startswith("job/")
        waiter = start("lock", "job", "--", "echo", "acquired")
        wait_for(lambda: len(client.values("job/")) == 2, "the second process waits")
        renewer = start("lease", "keep-alive", f"{client.lease_grant(6).id:x}")
        assert "keepalived" in renewer.stdout.readline()
        cluster.members[0].stop()
        time.sleep(2.2)  # The next renewal is due after 2 s.
        holder.terminate()  # The release must wait for the member.
        cluster.revive()
        assert "keepalived" in renewer.stdout.readline()
        assert waiter.communicate(timeout=5)[0] == "acquired\n"


@MODES
@pytest.mark.parametrize("send", [os.kill, os.killpg])
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM, signal.SIGKILL])
def test_no_descendant_survives_kvctl(lock, flags, send, number):
    holder = lock("(setsid sleep 60 &); sleep 60 & sleep 0.2; echo on; wait", *flags)
    assert holder.stdout.readline() == "on\n"
    send(holder.pid, number)
    holder.communicate(timeout=20)  # This returns only when no process has the pipes open.
    assert holder.returncode == (-number if number == signal.SIGKILL else 128 + number)


def test_a_stubborn_command_is_gone_before_the_next_holder_starts(lock):
    holder = lock("trap '' TERM; echo $$; sleep 60", "--ttl=5")
    pid = int(holder.stdout.readline())
    holder.kill()
    assert lock(f"test ! -e /proc/{pid}").wait(30) == 0


def test_with_stop_on_loss_a_suspended_kvctl_suspends_its_command(lock):
    holder = lock("echo $$; read; echo $REPLY; read", "--ttl=6")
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


def test_the_end_of_the_command_does_not_hang_up_the_callers_other_processes(lock):
    """The caller is a script without job control, as under cron or systemd, and has a stopped process."""
    caller = 'sleep 60 & kill -STOP $!; "$@"; kill -TERM $!; kill -CONT $!; wait $!; echo $?'
    holder = lock("sleep 0.1", prefix=("setsid", "sh", "-c", caller, "sh"))
    assert holder.communicate(timeout=20)[0] == f"{128 + signal.SIGTERM}\n"


def test_every_signal_is_forwarded(lock):
    holder = lock("trap 'echo term' TERM; echo on; for _ in {1..600}; do sleep 0.05; done")
    assert holder.stdout.readline() == "on\n"
    for _ in range(2):
        holder.terminate()
        assert holder.stdout.readline() == "term\n"
    holder.send_signal(signal.SIGHUP)
    assert holder.wait(20) == 128 + signal.SIGHUP


@MODES
def test_a_signal_lets_the_command_finish_its_current_step(lock, flags):
    holder = lock("trap 'echo term' TERM; exec 3<&0; (echo on; head -1 <&3) & wait; wait", *flags)
    assert holder.stdout.readline() == "on\n"
    holder.terminate()
    assert holder.stdout.readline() == "term\n"
    assert (holder.communicate("finished\n", timeout=20)[0], holder.returncode) == ("finished\n", 0)


SLOW_CHILD = "(trap 'echo term; head -1 <&3; echo done; exit' TERM; echo on; while :; do sleep 0.05; done) &"
"""A background process that needs a line of input to shut down, and that a second SIGTERM would disturb."""


@pytest.mark.parametrize(
    ("flags", "shutdown_s"),
    [
        pytest.param((), 0.3, id="brief"),
        pytest.param((), KILL_AFTER_S + 1, id="long", marks=pytest.mark.deep),
        pytest.param(("--stop-on-loss=false",), KILL_AFTER_S + 1, id="long-plain", marks=pytest.mark.deep),
    ],
)
def test_the_lock_is_held_while_a_child_shuts_down_undisturbed(lock, endpoints, request, flags, shutdown_s):
    holder = lock(f"exec 3<&0; {SLOW_CHILD} wait", *flags)
    assert holder.stdout.readline() == "on\n"
    holder.terminate()
    assert holder.stdout.readline() == "term\n"
    time.sleep(shutdown_s)
    assert run_kvctl([endpoints, "get", request.node.name, "--prefix", "--keys-only"])[1].split()
    assert holder.communicate("saved\n", timeout=20)[0] == "saved\ndone\n"
    assert holder.returncode == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    "sender", ["kill", "keyboard", pytest.param("kill-without-terminal", marks=pytest.mark.deep)]
)
def test_sigint_arrives_once_and_stops_all_processes(lock, sender):
    keyboard, terminal = os.openpty()
    options = {} if "without" in sender else {"prefix": ("setsid", "--ctty"), "stdin": terminal}
    child = "(trap '' HUP INT; echo on; sleep 60) &"
    script = f"trap 'echo int; n=6' INT; n=600; {child} while ((n--)); do sleep 0.05; done"
    holder = lock(script, **options)
    assert holder.stdout.readline() == "on\n"
    if sender == "keyboard":
        os.write(keyboard, b"\x03")
    else:
        holder.send_signal(signal.SIGINT)
    # This returns only when no process has the pipes open.
    assert holder.communicate(timeout=20)[0] == "int\n"
    assert holder.returncode == 0
    os.close(keyboard)
    os.close(terminal)


def test_stop_on_loss_ends_the_command_before_the_lease_expires(lock):
    with running_cluster() as cluster:
        script = "trap 'echo term' TERM; echo on; while :; do sleep 0.05; done"
        holder = lock(script, f"--endpoints={cluster.endpoints[0]}", "--ttl=4")
        assert holder.stdout.readline() == "on\n"
        cluster.members[0].pause()
        paused_at = time.monotonic()
        assert holder.stdout.readline() == "term\n"
        cluster.members[0].resume()
        output, error = holder.communicate(timeout=20)
        assert time.monotonic() - paused_at < KILL_AFTER_S + 2, "SIGKILL does not wait for KILL_AFTER_S"
    assert (holder.returncode, output) == (1, "")
    assert error.endswith("Error: the lock could not be renewed in time, so the command was stopped\n")


@pytest.mark.deep
def test_stop_on_loss_tolerates_a_leader_election(lock):
    with running_cluster(size=3) as cluster:
        leader = cluster.leader()
        urls = ",".join([leader.endpoint, *(url for url in cluster.endpoints if url != leader.endpoint)])
        holder = lock("echo on; sleep 12", f"--endpoints={urls}", "--ttl=10")
        assert holder.stdout.readline() == "on\n"
        time.sleep(3)  # The first renewal is about to be sent, so the lease has the least time left.
        leader.pause()
        assert holder.communicate(timeout=40) == ("", "") and holder.returncode == 0
        leader.resume()


@pytest.mark.parametrize(("arguments", "ttl_s"), [((), 10), (("--", "sh", "-c", "echo on; read line"), 60)])
def test_the_default_ttl_is_longer_with_a_command(endpoints, arguments, ttl_s):
    command = [*KVCTL, endpoints, "lock", f"default-{ttl_s}", *arguments]
    with (
        Client(endpoints.partition("=")[2]) as client,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder,
    ):
        assert holder.stdout.readline()
        (key,) = client.get(f"default-{ttl_s}/", prefix=True).kvs
        granted_s = client.lease_time_to_live(key.lease).granted_ttl_s
        holder.terminate()
    assert granted_s == ttl_s


@pytest.mark.deep
def test_a_command_survives_a_store_that_is_down_for_15_seconds(lock):
    with running_cluster() as cluster:
        holder = lock("echo on; read; echo done", f"--endpoints={cluster.endpoints[0]}")
        assert holder.stdout.readline() == "on\n"
        cluster.members[0].stop()
        time.sleep(15)
        cluster.revive()
        assert holder.communicate("\n", timeout=20)[0] == "done\n" and holder.returncode == 0


def test_a_command_that_exits_by_itself_may_leave_a_daemon(lock):
    holder = lock("cat <&0 &")
    assert holder.wait(20) == 0
    assert holder.communicate("alive", timeout=20)[0] == "alive"


def test_the_wait_can_be_limited(lock, endpoints, request):
    holder = lock("echo on; read", "--wait=0")
    assert holder.stdout.readline() == "on\n"
    for limit in ("0", "100ms", "0.1"):
        other = lock("echo ran", f"--wait={limit}")
        output, error = other.communicate(timeout=20)
        assert (other.returncode, output) == (75, "") and "is held by another client" in error
    assert len(run_kvctl([endpoints, "get", request.node.name, "--prefix", "--keys-only"])[1].split()) == 1


def test_commands_wait_for_a_store_that_starts_later(tmp_path):
    member = new_member("late", tmp_path)
    with contextlib.ExitStack() as stack:

        def start(name, *arguments, prefix=()):
            command = [*prefix, *KVCTL, f"--endpoints={member.endpoint}", *arguments]
            process = Process(name, "", command, tmp_path / name)
            process.start()
            stack.callback(process.close)
            return process

        locker = start("locker", "lock", "job", "--", "echo", "acquired")
        # A script's background jobs inherit an ignored SIGINT.
        stopped = start("stopped", "lock", "job", prefix=("sh", "-c", 'trap "" INT; exec "$@"', "sh"))
        for process in (locker, stopped):
            process.wait_output("; retrying")
        stopped.signal(signal.SIGINT)
        assert stopped.wait_exit() == 1
        member.start()
        stack.callback(member.close)
        assert locker.wait_exit() == 0
        assert locker.lines[1:] == ["acquired"]


def test_the_command_of_a_watch_gets_the_revision_of_each_event(endpoints, tmp_path):
    with Client(endpoints.partition("=")[2]) as client:
        first = client.put("events/a", "1").revision
        client.txn([], [Op.put("events/b", "1"), Op.put("events/c", "1")])
        client.delete("events/a")
        client.put("events/end", "1")
    script = f'echo $ETCD_WATCH_REVISION >>{tmp_path}/revisions; [ "$ETCD_WATCH_KEY" != \'"events/end"\' ]'
    command = [*KVCTL, endpoints, "watch", "events/", "--prefix", f"--rev={first}", "--", "sh", "-c", script]
    subprocess.run(command, env=clean_environment(), capture_output=True, timeout=60, check=False)
    assert [int(word) - first for word in (tmp_path / "revisions").read_text().split()] == [0, 1, 1, 2, 3]
