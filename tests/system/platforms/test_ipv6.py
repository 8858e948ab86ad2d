"""Runs the scenarios of ipv6_network.py, each in its own namespaces."""

import subprocess
import sys

import pytest

from tests.support.pages import ROOT
from tools.launcher.hosts import OWN_NAMESPACES, require_namespaces
from tools.launcher.programs import require_module

pytestmark = [pytest.mark.deep, pytest.mark.timeout(300)]


def run_scenario(name, directory):
    require_namespaces()
    command = [*OWN_NAMESPACES, sys.executable, "-m", "tests.system.platforms.ipv6_network", name, directory]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280)
    logs = "".join(f"\n{path.name}:\n{path.read_text()[-2000:]}" for path in sorted(directory.glob("*.log")))
    assert result.returncode == 0, result.stderr + logs


def test_chart_forms_a_cluster_although_its_names_resolve_late(tmp_path):
    require_module("helm_python")
    run_scenario("chart", tmp_path)


@pytest.mark.parametrize("scenario", ["fleet-by-address", "fleet-by-name"])
def test_fleet_serves_a_site(scenario, tmp_path):
    run_scenario(scenario, tmp_path)
