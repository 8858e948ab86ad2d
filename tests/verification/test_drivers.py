"""Runs each driver of the long suites for a few seconds, so that a refactoring cannot break one unnoticed.

A driver is a module that `make verify`, `chaos` or `bench` runs with `python -m`. A broken driver may test nothing
and still exit with status 0, so each run must also report that it did some work.
"""

import re
import subprocess
import sys
import zipfile
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.simulation.raft.page.__main__ import PYODIDE_FILES
from tests.verification.__main__ import CHECKS
from tools.launcher.hosts import require_namespaces
from tools.launcher.programs import require_program

ROOT = Path(__file__).parents[2]
SOME = r"[1-9][\d,]*"
LIMIT_S = 240


class Run(NamedTuple):
    """A short run of a driver."""

    command: str  # the module and its arguments
    expected: str  # a pattern for the output
    # Python code that shortens a run whose length has no flag; it runs before the module's main().
    setup: str = ""
    require: Callable = lambda: None

    @property
    def module(self):
        return self.command.split()[0]


def one_seed(check, flags="", setup=""):
    return Run(
        f"tests.verification {check} --seeds 1 --jobs 1 {flags}", f"{check}: 1 seeds, .*0 violations", setup
    )


def require_chaos():
    require_namespaces()
    for program in ("cc", "iptables", "mkfs.ext4", "mount"):
        require_program(program)


RUNS = {
    "simulation": one_seed("simulation"),
    "long_life": one_seed(
        "long_life", setup="from tests.simulation.raft import long_life; long_life.LIFE_DAYS = 7"
    ),
    "whole_member": one_seed("whole_member"),
    "soak": one_seed("soak", setup="from tests.simulation.member import soak; soak.Soak.periods = 1"),
    "crash": one_seed("crash", setup="from tests.integration.crash import power_cuts; power_cuts.STEPS = 4"),
    "mutants": one_seed("mutants", "--first-seed 7001"),  # There is no seeded bug with this number.
    "outdated": Run("tests.verification --outdated", "Counts that are older"),
    "repair": Run("tests.simulation.member.repair 1", f"1 seeds passed: .*{SOME}"),
    # The first call fails during startup, and a later one while the member serves puts.
    "disk_errors": Run(
        "tests.integration.crash.disk_errors --kind sync --every 55 --verbose",
        r"(?s)sync 1: right.*failed to start.*\n[2-9] calls failed, 0 violations",
        require=partial(require_program, "cc"),
    ),
    "running_flips": Run("tests.integration.crash.running_flips 10", f"{SOME} error"),
    "structure_flips": Run("tests.integration.crash.running_flips 10 --structure", f"{SOME} error"),
    "flipped_bits": Run("tests.integration.crash.flipped_bits 1", "3 bits in"),
    "life_cycle": Run("tests.unit.archive.life_cycle 1 1", f"1 seeds passed: {SOME}"),
    "differential": Run(
        "tests.compat.differential --calls 1 --commands 1", f"{SOME} commands, .* no difference"
    ),
    "parsers": Run("tests.fuzz.parsers --minutes 0.01", f"{SOME} inputs"),
    # To save time, etcd is left out, and so are the rows that share most of their code with these.
    "watches": Run(
        "benchmarks watches --quick --turns 1 --rows ^burst$|restart|first-response",
        r"(?s)unrelated event.*restarts.*first response",
        "driver.Bench.alternate = lambda bench, servers=('kvstore',): servers",
    ),
    # The limits are lifted, because a test must not assert speed.
    "previous": Run(
        "tests.compat.previous --parts costs --areas watch",
        r"resume/tiny: [\d.]+x CPU time",
        "__spec__ = driver.__spec__; costs = driver.costs;"
        " costs.TURNS = 1; costs.CPU_LIMIT = costs.ELAPSED_LIMIT = 1e9;"
        " shape = dict(watches=2, ranges=2, keys=2, history=40);"
        " costs.AREAS['watch'] = lambda random: [('tiny', costs.member.watch, shape)]",
    ),
    "chaos": Run(
        "tests.system.chaos --runs 1 --seed 3 --seconds 2 --hold 1 --think-ms 200",
        rf"(?s)seed 3: {SOME} operations(?!.*was aborted)",
        require=require_chaos,
    ),
}
RUN_ELSEWHERE = {
    "tests.system.installed",  # by `make test-install`
    "tests.system.availability",  # by `make test-availability`
    "tests.system.with_wheel",  # by `make test-wheel`
    "tests.simulation.raft.page",  # by test_the_pages_of_the_site_are_built
    "tools.site",  # likewise
    "tests.system.stamps",  # by test_stamps.py
}
ONLY_IMPORTED = {"tests.system.current", "tests.system.minimal"}  # Even their shortest runs install Debian.


def run_python(*arguments, status=0):
    """Returns the output of a Python process, which must exit with this status."""
    result = subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout


@pytest.mark.slow
def test_every_driver_has_a_short_run():
    commands = subprocess.check_output(["make", "--dry-run", "verify", "chaos", "bench"], cwd=ROOT, text=True)
    drivers = set(re.findall(r" -m ((?:tests|tools|benchmarks)\b[\w.]*)", commands))
    assert drivers == {run.module for run in RUNS.values()} | RUN_ELSEWHERE | ONLY_IMPORTED
    assert CHECKS.keys() <= RUNS.keys()
    assert import_module("tests.system.current.__main__").main and import_module("tests.system.minimal").main


@pytest.mark.deep
@pytest.mark.timeout(LIMIT_S + 10)
@pytest.mark.parametrize("run", RUNS.values(), ids=RUNS)
def test_a_short_run_passes(run):
    run.require()
    program = ("-m", run.module)
    if run.setup:
        is_package = ROOT.joinpath(*run.module.split(".")).is_dir()
        module = f"{run.module}.__main__" if is_package else run.module
        program = ("-c", f"import {module} as driver; {run.setup}; raise SystemExit(driver.main())")
    output = run_python(*program, *run.command.split()[1:])
    assert re.search(run.expected, output), output


@pytest.mark.deep
@pytest.mark.timeout(LIMIT_S + 10)
def test_simulated_hosts_receive_changes_and_only_healthy_instances_count_as_lost():
    """Two hosts are too few for the leader to hold their instances during the outage."""
    require_namespaces()
    require_program("nft")
    command = "benchmarks.cases.hosts.simulated 2 --instances=2 --processes=1 --build=. --seconds=0.5"
    command += " --pause=0.3 --idle=0.5 --events"
    events = ["idle", "deploy", "dead-host", "outage-3"]
    output = run_python("-m", *command.split(), *events, status=1)
    rows = {name: cells for name, *cells in map(str.split, output.splitlines())}
    assert set(events) <= rows.keys(), output
    _, deploy, dead, outage = (dict(zip(rows["event"], rows[name], strict=True)) for name in events)
    assert int(deploy["received"]) and deploy["p50_ms"] != "inf", output
    assert dead["deregistered"] == "0" and float(dead["removal_s"]) > 0, output
    assert int(outage["deregistered"]) >= 4 and float(outage["recovery_s"]) > 0, output


@pytest.mark.slow
def test_the_pages_of_the_site_are_built(tmp_path):
    for name in PYODIDE_FILES:  # The real files come from npm, and are only copied.
        (tmp_path / name).touch()
    pages = tmp_path / "site-pages"
    run_python("-m", "tools.site", tmp_path)
    run_python("-m", "tests.simulation.raft.page", tmp_path, pages / "simulator")
    assert (pages / "index.md").stat().st_size
    with zipfile.ZipFile(pages / "simulator/code.zip") as code:
        sources = {name: code.read(name) for name in code.namelist()}
    assert "raft/raft.py" in sources
    # Pyodide is Python 3.14, which has no lazy imports.
    assert not [name for name, source in sources.items() if re.search(rb"(?m)^lazy ", source)]
