"""Runs the seeded checks on all cores:

  python -m tests.verification simulation --seeds 1000                runs the schedules of seeds 1 to 1000
  python -m tests.verification whole_member --first-seed 42 --trace   prints one schedule, one event per line
  python -m tests.verification simulation --seeds 3 --hash            prints trace hashes, to check determinism
  python -m tests.verification crash --scale 0.1 --record             runs a tenth of the full length, and adds the
                                                                      counts to docs/explanation/verification.md

The last line of each check shows its counts. The exit status is 1 if there is any violation.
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
    """A check that runs once per seed."""

    description: str
    run: str  # the dotted name, relative to tests/, of the function that runs one seed
    usual: int  # the default number of seeds, which takes minutes on two cores
    published: int  # the number of seeds at --scale 1
    is_fixed: bool = False  # the check always uses the same seeds

    def function(self):
        module, _, name = self.run.rpartition(".")
        return getattr(import_module(f"tests.{module}"), name)


CHECKS = {
    "simulation": Check("schedules of raft/", "simulation.raft.schedule.run_schedule", 20_000, 1_000_000),
    "long_life": Check("three simulated months per seed", "simulation.raft.long_life.run_schedule", 4, 40),
    "whole_member": Check("schedules of members", "simulation.member.schedule.run_schedule", 1_000, 50_000),
    "soak": Check("simulated days with one kind of fault", "simulation.member.soak.run_schedule", 14, 14),
    "crash": Check(
        "power failures at each step of the write-ahead log",
        "integration.crash.power_cuts.cut_everywhere",
        10,
        200,
    ),
    "mutants": Check("seeded bugs", "simulation.mutants.search.find", 122, 122, is_fixed=True),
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
        for outcome in track(outcomes, CHECKS[name].description, len(jobs), console=Console(stderr=True)):
            if options.hash:
                print(f"seed {outcome.seed} {outcome.trace_hash}")
            if outcome.violation:
                print(f"seed {outcome.seed} VIOLATION: {outcome.violation}")
                print(f"  replay: python -m tests.verification {name} --first-seed {outcome.seed} --trace")
            yield outcome


def run_check(name, options):
    """Runs a check and prints its counts. Returns True if there was no violation."""
    check, started = CHECKS[name], time.monotonic()
    first = next_seed(name) if options.record else options.first_seed
    if check.is_fixed:  # `make verify SEED=n` passes its seed to every check
        first = 1
    count = options.seeds or check.usual
    if options.scale and not check.is_fixed:
        count = max(1, round(options.scale * check.published))
    counts, end_seed, violations = Counter[str](), first, 0
    while end_seed == first or (time.monotonic() < started + 60 * options.minutes and not violations):
        for outcome in search(name, range(end_seed, end_seed + count), options):
            counts += outcome.counts
            violations += bool(outcome.violation)
        end_seed += count
    seconds = time.monotonic() - started
    summary = "" if name == "mutants" else "".join(f"{each:,} {what}, " for what, each in counts.items())
    print(f"{name}: {end_seed - first} seeds, {summary}{violations} violations in {seconds:.1f} s")
    if options.record:
        results = {"schedules": dict(counts)} if name == "mutants" else dict(counts)
        results["violations"] = violations
        record(name, first, end_seed - first, seconds, results, failed=bool(violations))
    return not violations


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.verification",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("checks", nargs="*", metavar="CHECK", help=", ".join(CHECKS))
    add(
        "--first-seed",
        type=int,
        default=1,
        help="the first seed (default: 1; with --record, the first unrecorded seed); "
        "mutants uses it only with --trace",
    )
    add(
        "--seeds",
        type=int,
        default=0,
        help="the number of seeds (default: a few minutes' worth on two cores)",
    )
    add("--scale", type=float, default=0.0, help="the fraction of the full length to run; overrides --seeds")
    add("--minutes", type=float, default=0.0, help="continue with further seeds for this many minutes")
    add(
        "--jobs",
        type=int,
        default=os.cpu_count() or 1,
        help="the number of processes (default: one per core)",
    )
    add("--trace", action="store_true", help="print the trace of the first seed only")
    add("--hash", action="store_true", help="print the SHA-256 of each trace")
    add("--record", action="store_true", help="add the counts to docs/explanation/verification.md")
    add(
        "--outdated", action="store_true", help="list the counts that are older than the code that they cover"
    )
    options = parser.parse_args()
    if options.outdated:
        print("\n".join(["Counts that are older than the code that they cover:", *outdated(recorded())]))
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
