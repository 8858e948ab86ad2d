"""Clients continue while the member that they use is sick, however they name the cluster. sick_member.py has the
checks."""

import subprocess
import sys

import pytest

from tests.integration.cluster.failover import sick_member
from tests.integration.cluster.failover.sick_member import FAULTS, ROUTES
from tools.launcher.hosts import require_namespaces
from tools.launcher.programs import require_program

pytestmark = pytest.mark.slow


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "fault", [pytest.param(fault, marks=() if fault == "frozen" else pytest.mark.deep) for fault in FAULTS]
)
@pytest.mark.parametrize("route", ROUTES)
def test_locks_watches_new_clients_and_reads_continue(route, fault, tmp_path):
    require_namespaces()
    # The cell runs in another process, where a missing program could not skip the test.
    if route == "name":
        require_program("mount")
    if route == "balancer":
        require_program("haproxy")
    if fault == "cut":
        require_program("iptables")
    command = [sys.executable, "-m", sick_member.__name__, route, fault, tmp_path]
    assert subprocess.run(command, check=False, timeout=200).returncode == 0, "see the captured output"
