"""Runs `kvctl check guarantees` while a test disturbs a cluster."""

import contextlib
import subprocess
import sys
from types import SimpleNamespace

from tests.support.programs import run_kvctl
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import wait_for

WITHOUT_PROGRESS_REQUESTS = """
import asyncio, runpy
from kvstore.client.watch import Watch
assert Watch.request_progress
Watch.request_progress = lambda self: asyncio.sleep(0)
runpy.run_module("kvstore.cli.main", run_name="__main__")
"""


@contextlib.contextmanager
def checking_guarantees(endpoints, *flags, requests_progress=True):
    """Runs the check while the block executes. The check's clients write, read, watch, lock and hold leases.

    Leaving the block waits until the check has finished, so all members must be running by then. The yielded object
    then has the exit `status` and the `output`. If `requests_progress` is false, watches send no progress requests.
    """
    cluster, result = ("--endpoints", ",".join(endpoints)), SimpleNamespace(status=None, output="")
    kvctl = KVCTL if requests_progress else (sys.executable, "-c", WITHOUT_PROGRESS_REQUESTS)
    command = [*kvctl, "check", "guarantees", *cluster, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            get_first_key = ["get", "/kvctl-check-guarantees/", "--prefix", "--limit=1", *cluster]
            wait_for(lambda: run_kvctl(get_first_key)[1] or process.poll() is not None, "the first write")
            yield result
            result.output, _ = process.communicate(timeout=180)
            result.status = process.returncode
        finally:
            process.kill()
