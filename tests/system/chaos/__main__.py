"""Injects faults into real clusters: python -m tests.system.chaos. Needs root to create network namespaces.

The program runs in dedicated PID, mount and network namespaces, so the kernel cleans up everything when it exits, even
after Ctrl-C.
"""

import argparse
import asyncio
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.system.chaos.campaign import campaign
from tests.system.chaos.faults import FAULTS, MEMBERSHIP_FAULTS, Pattern
from tests.system.chaos.findings import OPERATIONS_MIN
from tests.system.chaos.machines import file_systems, make_certificates
from tests.system.chaos.processes import build_clock_library
from tests.system.chaos.run import Plan
from tests.verification.report import next_seed, record
from tools.launcher.hosts import isolate
from tools.launcher.programs import KVSTORE

ROUTING_EVERY = 4
CAN_ROUTE = shutil.which("haproxy") is not None and (Path(sys.executable).parent / "envoy").exists()
EFFECTIVE_FAULTS_MIN = 3
"""A run counts only if at least this many faults began while the cluster was serving clients."""


def main():
    options = _options()
    isolate("tests.system.chaos")
    if options.record and options.seed < (first_new_seed := next_seed("chaos")):  # no run is counted twice
        sys.exit(f"earlier seeds were counted: use --seed {first_new_seed}")
    with tempfile.TemporaryDirectory(prefix="chaos-shared-") as shared_dir:
        make_certificates(Path(shared_dir))
        older_command = _older_command(options.upgrade_from, Path(shared_dir)) if options.upgrade_from else ()
        clocks = build_clock_library(Path(shared_dir)) if options.server == "kvstore" else None
        totals = Totals(options)
        seeds = itertools.islice(itertools.count(options.seed), options.runs or None)
        plans = (_plan(options, seed, Path(shared_dir), older_command) for seed in seeds)
        try:
            asyncio.run(campaign(plans, options.jobs, clocks, totals.add, totals.are_complete))
        finally:  # report the counts even after Ctrl-C or an error
            for kind, count in totals.violation_kinds.most_common():
                print(f"found in {count} of {totals.counts['runs']} runs: {kind}")
            if options.record and totals.counts["runs"]:
                _record(options, totals)
    return totals.failure()


class Totals:
    """The totals of all runs of this program."""

    def __init__(self, options):
        self.options = options
        self.counts, self.violation_kinds = Counter[str](), Counter[str]()
        self.next_unused_seed = 0
        self._aborted_seeds = []
        self._started_at = time.monotonic()

    @property
    def seconds(self):
        return time.monotonic() - self._started_at

    def are_complete(self):
        return not self.options.runs and self.seconds >= self.options.hours * 3600

    def failure(self):
        """Returns why the campaign has failed, or None if it has passed."""
        if self.violation_kinds:
            return "the campaign found violations"
        if self._aborted_seeds:
            return f"the runs with these seeds were aborted: {', '.join(map(str, self._aborted_seeds))}"
        # --runs repeats particular seeds, often with less load, so those runs need not count.
        if not self.counts["runs"] and not self.options.runs:
            return "no run had enough operations and faults to count"
        return None

    def add(self, plan, result):
        """Adds and prints the result of a run. Returns whether the campaign should continue."""
        options = self.options
        self.next_unused_seed = max(self.next_unused_seed, plan.seed + 1)
        operations = result.counts.get("operations", 0) + result.counts.get("requests", 0)
        is_counted = (
            operations >= OPERATIONS_MIN
            and result.effective_faults >= EFFECTIVE_FAULTS_MIN
            and not result.failed
        )
        if is_counted or result.violations:
            self.counts.update(runs=1, faults=result.effective_faults, **result.counts)
        else:
            self.counts["idle_runs"] += 1
        self.violation_kinds.update(result.kinds)
        print(
            f"seed {plan.seed}: {operations:,} operations in {result.seconds:.0f} s, {result.effective_faults} faults"
            f"{'' if is_counted else ' (does not count)'}, recovered after {result.recovery_s:.1f} s. In all "
            + ", ".join(f"{count:,} {name.replace('_', ' ')}" for name, count in self.counts.items()),
            flush=True,
        )
        if result.failed:
            self._aborted_seeds.append(plan.seed)
        problems = [f"the run was aborted:\n{result.failed}"] if result.failed else result.violations
        if options.verbose or (problems and not options.keep_going):
            print("\n".join(result.timeline))
        if not problems:
            shutil.rmtree(plan.folder)
            return True
        lines = [f"seed {plan.seed}", *result.timeline, *problems]
        (plan.folder / "timeline.txt").write_text("\n".join(lines))
        print(f"seed {plan.seed}: {problems[0]}\nlogs, data and operations: {plan.folder}", flush=True)
        return bool(options.keep_going or not result.violations)


def _plan(options, seed, shared_dir, older_command):
    is_kvstore = options.server == "kvstore"
    # A one-word command is the path of etcd.
    excluded_faults = MEMBERSHIP_FAULTS if len(older_command) == 1 else ()
    names = tuple(name for name in options.faults.split(",") if name not in excluded_faults)
    return Plan(
        seed,
        Path(tempfile.mkdtemp(prefix=f"chaos-{seed}-", dir=options.folder)),
        shared_dir,
        KVSTORE if is_kvstore else [options.server],
        size=options.size or (3, 3, 5)[seed % 3],
        seconds=options.seconds,
        faults=Pattern(names, options.lanes or 2 + seed % 3, options.hold, options.rest),
        think_s=options.think_ms / 1000,
        file_system=file_systems()[seed % len(file_systems())],
        older=older_command,
        relay=is_kvstore and seed % 3 == 1,
        # Older versions reject a new voter while there is a learner, so the "replace" fault could not finish.
        extra_member=("later", "never")[seed // 4 % 2]
        if is_kvstore and seed % 4 == 0 and not older_command
        else "",
        upgraded_leads=seed % 2 == 1,
        routing=is_kvstore and seed % ROUTING_EVERY == 2 and not older_command and CAN_ROUTE,
    )


def _older_command(commit, shared_dir):
    """Returns the command that runs kvstore as of `commit`. If `commit` is the path of etcd, the command runs etcd."""
    if os.path.isfile(commit):
        return [os.path.abspath(commit)]
    folder = shared_dir / commit
    folder.mkdir()
    files = subprocess.run(["git", "archive", commit, "kvstore", "raft"], check=True, capture_output=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=files.stdout, check=True)
    return ["env", "-C", str(folder), f"PYTHONPATH={folder}", sys.executable, "-m", "kvstore"]


def _record(options, totals):
    """Adds the counts to docs/measurements/verification.json and docs/explanation/verification.md."""
    counts = {**totals.counts, "violations": totals.violation_kinds.total()}
    if options.upgrade_from:
        counts["upgrades"] = totals.counts["runs"]
    seeds = totals.next_unused_seed - options.seed
    record("chaos", options.seed, seeds, totals.seconds, counts, failed=bool(totals.failure()))


def _options():
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.chaos", description=(__doc__ or "").split("\n")[0]
    )
    add = parser.add_argument
    add("--server", default="kvstore", help="kvstore, or the path of an etcd")
    add(
        "--hours",
        type=float,
        default=25 / 60,
        help="how long to keep starting new runs (default: 25 minutes)",
    )
    add("--runs", type=int, default=0, help="how many runs, instead of --hours")
    add("--jobs", type=int, default=1, help="how many clusters at a time")
    add("--seed", type=int, default=1, help="seed of the first run; each later run adds 1")
    add("--seconds", type=float, default=10.0, help="how long each run injects faults")
    add("--size", type=int, default=0, help="members (default: 3, in every third run 5)")
    add("--lanes", type=int, default=0, help="faults at a time (default: 2 to 4)")
    add("--faults", default=",".join(FAULTS), help="faults to inject (default: %(default)s)")
    add("--hold", type=float, default=4.0, help="the longest fault, in seconds")
    add("--rest", type=float, default=1.0, help="the longest time without a fault in each lane, in seconds")
    add("--think-ms", type=float, default=10.0, help="mean pause between two requests of one client")
    add("--folder", default=None, help="directory for logs, which are kept if a run fails")
    add("--keep-going", action="store_true", help="count violations instead of stopping at the first")
    add(
        "--upgrade-from",
        default="",
        metavar="COMMIT",
        help="start with members of this commit and upgrade them, or give the path of an etcd to take over from",
    )
    add("--record", action="store_true", help="add the counts to docs/explanation/verification.md")
    add("--verbose", action="store_true", help="print the timeline of every run")
    options = parser.parse_args()
    if options.record and options.server != "kvstore":
        parser.error("--record publishes only the results of kvstore")
    if options.folder:
        Path(options.folder).mkdir(parents=True, exist_ok=True)
    return options


if __name__ == "__main__":
    sys.exit(main())
