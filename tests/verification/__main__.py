"""Runs the checks that count seeds, on all cores:

  python -m tests.verification simulation --seeds 1000                the schedules of seeds 1 to 1000
  python -m tests.verification whole_member --first-seed 42 --trace   one schedule, one event a line
  python -m tests.verification simulation --seeds 3 --hash            same code, same hashes, whatever PYTHONHASHSEED is
  python -m tests.verification crash --scale 0.1 --record             a tenth of what is published, added to
                                                                      docs/measurements/verification.json and .md

The last line of each has the counts. Exit status 1 at any violation.
"""

import argparse
import multiprocessing
import os
import signal
import sys
import time
from collections import Counter
from dataclasses import dataclass
from importlib import import_module

from rich.console import Console
from rich.progress import track

from tests.verification.report import next_seed, outdated, record, recorded


@dataclass(frozen=True)
class Check:
    """run: of tests/, the function that runs one seed."""

    what: str
    run: str
    usual: int  # seeds: minutes on two cores
    published: int
    is_fixed: bool = False  # always the same seeds

    def function(self):
        module, _, name = self.run.rpartition(".")
        return getattr(import_module(f"tests.{module}"), name)


CHECKS = {
    "simulation": Check("schedules of raft/", "simulation.raft.schedule.run_schedule", 20_000, 1_000_000),
    "long_life": Check("three months of one cluster each", "simulation.raft.long_life.run_schedule", 4, 40),
    "whole_member": Check("schedules of members", "simulation.member.schedule.run_schedule", 1_000, 50_000),
    "soak": Check(
        "a day of members, each with one kind of fault", "simulation.member.soak.run_schedule", 14, 14
    ),
    "crash": Check(
        "power cuts at each step of a log's life", "integration.crash.power_cuts.cut_everywhere", 10, 200
    ),
    "mutants": Check("seeded bugs", "simulation.mutants.search.find", 116, 116, is_fixed=True),
}


def _run(job):
    name, seed, hashes = job
    on_line = (lambda line: None) if hashes else None  # the trace is hashed, not printed
    return CHECKS[name].function()(seed, on_line)


def _end_on_sigterm():
    """The pool stops its workers with SIGTERM, and a forked worker inherits whatever its parent did to that signal."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def search(name, seeds, options):
    """Prints the violations. Yields all outcomes, in the order of the seeds."""
    jobs = [(name, seed, options.hash) for seed in seeds]
    with multiprocessing.get_context("fork").Pool(options.jobs, _end_on_sigterm) as pool:
        outcomes = pool.imap(_run, jobs, chunksize=8 if len(jobs) > 2_000 else 1)
        for outcome in track(outcomes, CHECKS[name].what, len(jobs), console=Console(stderr=True)):
            if options.hash:
                print(f"seed {outcome.seed} {outcome.trace_hash}")
            if outcome.violation:
                print(f"seed {outcome.seed} VIOLATION: {outcome.violation}")
                print(f"  replay: python -m tests.verification {name} --first-seed {outcome.seed} --trace")
            yield outcome


def run_check(name, options):
    """Returns whether there was no violation."""
    check, started = CHECKS[name], time.monotonic()
    first = next_seed(name) if options.record and not check.is_fixed else options.first_seed
    count = options.seeds or check.usual
    if options.scale and not check.is_fixed:
        count = max(1, round(options.scale * check.published))
    counts, ended, violations = Counter[str](), first, 0
    while ended == first or (time.monotonic() < started + 60 * options.minutes and not violations):
        for outcome in search(name, range(ended, ended + count), options):
            counts += outcome.counts
            violations += bool(outcome.violation)
        ended += count
    seconds = time.monotonic() - started
    done = "" if name == "mutants" else "".join(f"{each:,} {what}, " for what, each in counts.items())
    print(f"{name}: {ended - first} seeds, {done}{violations} violations in {seconds:.1f} s")
    if options.record:
        found = {"schedules": dict(counts)} if name == "mutants" else dict(counts)
        found["violations"] = violations
        record(name, first, ended - first, seconds, found, failed=bool(violations))
    return not violations


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.verification",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("checks", nargs="*", metavar="CHECK", help=", ".join(CHECKS))
    add("--first-seed", type=int, default=1, help="(default: 1, or with --record the next one)")
    add("--seeds", type=int, default=0, help="how many (default: what two cores do in minutes)")
    add("--scale", type=float, default=0.0, help="the share of what is published, instead of --seeds")
    add("--minutes", type=float, default=0.0, help="go on with further seeds for so long")
    add("--jobs", type=int, default=os.cpu_count() or 1, help="processes (default: one a core)")
    add("--trace", action="store_true", help="print the trace of the first seed only")
    add("--hash", action="store_true", help="print the SHA-256 of each trace")
    add("--record", action="store_true", help="add the counts to docs/measurements/verification.json and .md")
    add("--outdated", action="store_true", help="list the counts that are older than the code they are about")
    options = parser.parse_args()
    if options.outdated:
        print("\n".join(["Older than the last change of their subject:", *outdated(recorded())]))
        return 0
    if not options.checks or set(options.checks) - CHECKS.keys():
        parser.error(f"CHECK is one of {', '.join(CHECKS)}")
    if options.trace:
        outcome = CHECKS[options.checks[0]].function()(options.first_seed, print)
        print(f"VIOLATION: {outcome.violation}" if outcome.violation else "no violation")
        return 1 if outcome.violation else 0
    failed = [name for name in options.checks if not run_check(name, options)]
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
