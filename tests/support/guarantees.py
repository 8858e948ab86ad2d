"""`kvctl check guarantees` beside what a test does to a cluster."""

import contextlib
import subprocess
import sys
from types import SimpleNamespace

from tests.support.programs import KVCTL, run_kvctl
from tests.support.waiting import wait_for

WITHOUT_PROGRESS_REQUESTS = """
import asyncio, runpy
from kvstore.client.watch import Watch
assert Watch.request_progress
Watch.request_progress = lambda self: asyncio.sleep(0)
runpy.run_module("kvstore.cli.main", run_name="__main__")
"""


@contextlib.contextmanager
def checking(endpoints, *flags, requests_progress=True):
    """Clients write, read, watch, lock and hold leases from the beginning of the block on. Its end waits for the end of
    the check, and all members have to run by then. Yields its exit status, and what it said. If `requests_progress`
    is false, the watches send no progress requests."""
    cluster, found = ("--endpoints", ",".join(endpoints)), SimpleNamespace(status=None, said="")
    kvctl = KVCTL if requests_progress else (sys.executable, "-c", WITHOUT_PROGRESS_REQUESTS)
    command = [*kvctl, "check", "guarantees", *cluster, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as running:
        try:
            written = ["get", "/kvctl-check-guarantees/", "--prefix", "--limit=1", *cluster]
            wait_for(lambda: run_kvctl(written)[1] or running.poll() is not None, "writes")
            yield found
            found.said, _ = running.communicate(timeout=180)
            found.status = running.returncode
        finally:
            running.kill()
