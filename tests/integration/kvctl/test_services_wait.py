"""`kvctl services wait` while the store restarts or stops responding."""

import os
import signal
import subprocess
import time

import pytest

from kvstore.catalog.instance import Instance, encode
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import KVCTL

PERIOD_S = 1.5


def start_wait(member, timeout):
    """Starts the command, and returns once it has seen one ready instance."""
    instance = Instance("web", "a", "10.0.0.1:80")
    member.calls.put(instance.key, encode(instance))
    words = ["services", "wait", "web", f"--stable={PERIOD_S}s", f"--timeout={timeout}"]
    process = subprocess.Popen(
        [*KVCTL, f"--endpoints={member.endpoint}", *words], stderr=subprocess.PIPE, text=True
    )
    read_until(process, "1 of 1")
    return process


def read_until(process, text):
    assert any(text in line for line in process.stderr), f"the command exited without printing {text!r}"


@pytest.mark.slow
def test_the_period_starts_again_after_a_silent_connection_and_after_a_restart():
    with running_cluster() as cluster, start_wait(member := cluster.members[0], "40s") as process:
        os.kill(member.process.pid, signal.SIGSTOP)
        try:
            read_until(process, "no contact with the store")
        finally:
            os.kill(member.process.pid, signal.SIGCONT)
        read_until(process, "1 of 1")
        member.kill()
        read_until(process, "no contact with the store")
        restarted_at = time.monotonic()
        member.start()
        assert process.wait() == 0
        assert time.monotonic() - restarted_at >= PERIOD_S


@pytest.mark.deep
def test_the_state_is_unknown_if_the_store_stays_away():
    with running_cluster() as cluster, start_wait(cluster.members[0], "4s") as process:
        cluster.members[0].kill()
        read_until(process, "Error: after 4 s the state of the instances of web is unknown")
        assert process.wait() == 1
