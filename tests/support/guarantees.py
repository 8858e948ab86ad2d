"""Runs `kvctl check guarantees` while a test disturbs a cluster."""

import contextlib
import subprocess
import sys
from types import SimpleNamespace

from tests.support.programs import run_kvctl
from tools.launcher.waiting import wait_for

WITHOUT_PROGRESS_REQUESTS = """
import asyncio
from kvstore.client.watch import Watch
assert Watch.request_progress
Watch.request_progress = lambda self: asyncio.sleep(0)
"""
UNTIL_STDIN_CLOSES = """
import runpy, select
from kvstore.cli.commands.check.guarantees import GuaranteeCheck
assert "duration_s" in GuaranteeCheck.__dataclass_fields__
GuaranteeCheck.duration_s = property(
    lambda self: self.least_s if select.select([0], [], [], 0)[0] else 86_400,
    lambda self, seconds: vars(self).update(least_s=seconds),
)
runpy.run_module("kvstore.cli.main", run_name="__main__")
"""


@contextlib.contextmanager
def checking_guarantees(endpoints, *flags, requests_progress=True):
    """Runs the check while the block executes. The check's clients write, read, watch, lock and hold leases.

    The load lasts until the block has ended and the time of --for has passed. The final checks follow, so all members
    must be running by then. The yielded object then has the exit `status` and the `output`. If `requests_progress` is
    false, watches send no progress requests.
    """
    cluster, result = ("--endpoints", ",".join(endpoints)), SimpleNamespace(status=None, output="")
    script = ("" if requests_progress else WITHOUT_PROGRESS_REQUESTS) + UNTIL_STDIN_CLOSES
    command = [sys.executable, "-c", script, "check", "guarantees", *cluster, *flags]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, **pipes, text=True) as process:
        try:
            get_first_key = ["get", "/kvctl-check-guarantees/", "--prefix", "--limit=1", *cluster]
            wait_for(lambda: run_kvctl(get_first_key)[1] or process.poll() is not None, "the first write")
            yield result
            result.output, _ = process.communicate(timeout=180)
            result.status = process.returncode
        finally:
            process.kill()
