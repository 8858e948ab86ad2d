"""Crashes the real write-ahead log (kvstore/member/wal/log.py) at every step of a run on a simulated disk.

After each crash the disk keeps none, all, a prefix or a random subset of the 512-byte sectors and file names that
were not synced. The log is then recovered: it must contain everything that was acknowledged, and nothing that was
never written. One recovery in five is interrupted by another crash.
"""

import contextlib
from collections import Counter
from random import Random

from kvstore.member.wal.log import Wal
from tests.simulation.raft.simulator import Outcome
from tests.unit.wal.reference_run import DIRECTORY, Model, execute, plan, recover_and_check
from tests.unit.wal.simulated_disk import PowerCut, SimulatedDisk

MODES = ["none", "all", "prefix", "random", "random", "random"]
STEPS = 25


def cut_everywhere(seed, on_line=None):
    """Repeats one run with a crash at each of its steps."""
    steps = plan(seed, STEPS)
    complete_run = SimulatedDisk()
    execute(complete_run, steps, [])
    states = 0
    for cut in range(1, complete_run.steps + 1):
        for attempt, mode in enumerate(MODES):
            disk, promised, rng = (
                SimulatedDisk(crash_at=cut),
                list[Model](),
                Random(f"{seed} {cut} {attempt}"),
            )
            with contextlib.suppress(PowerCut):
                execute(disk, steps, promised)
            disk.crash(rng, mode)
            if rng.random() < 0.2:
                disk.crash_at = disk.steps + rng.randint(1, 6)
                with contextlib.suppress(PowerCut):
                    if Wal.exists(DIRECTORY, disk):
                        Wal.open(DIRECTORY, disk, 4096)
                disk.crash(rng)
                states += 1
            disk.crash_at = None
            where = f"seed {seed}, cut {cut}, {mode} ({attempt})"
            try:
                recover_and_check(disk, promised, where)
            except Exception as problem:  # any exception that keeps a log from opening is a violation
                return Outcome(seed, f"{where}: {problem!r}", Counter(states=states))
            states += 1
    return Outcome(seed, "", Counter(states=states))
