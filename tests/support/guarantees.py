"""`kvctl check guarantees` beside what a test does to a cluster."""

import contextlib
import subprocess
from types import SimpleNamespace

from tests.support.programs import KVCTL, run_kvctl
from tests.support.waiting import wait_for


@contextlib.contextmanager
def checking(endpoints, *flags):
    """Clients write, read, watch, lock and hold leases from the beginning of the block on. Its end waits for the end of
    the check, and all members have to run by then. Yields its exit status, and what it said."""
    cluster, found = ("--endpoints", ",".join(endpoints)), SimpleNamespace(status=None, said="")
    command = [*KVCTL, "check", "guarantees", *cluster, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as running:
        try:
            written = ["get", "/kvctl-check-guarantees/", "--prefix", "--limit=1", *cluster]
            wait_for(lambda: run_kvctl(written)[1] or running.poll() is not None, "writes")
            yield found
            found.said, _ = running.communicate(timeout=180)
            found.status = running.returncode
        finally:
            running.kill()
