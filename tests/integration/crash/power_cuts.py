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
    """Repeats one run with a power cut (a crash) at each of its steps, and returns the Outcome."""
    steps = plan(seed, STEPS)
    complete_run = SimulatedDisk()
    execute(complete_run, steps, [])
    state_count = 0
    for crash_step in range(1, complete_run.steps + 1):
        for attempt, mode in enumerate(MODES):
            disk, acknowledged_states, rng = (
                SimulatedDisk(crash_at=crash_step),
                list[Model](),
                Random(f"{seed} {crash_step} {attempt}"),
            )
            with contextlib.suppress(PowerCut):
                execute(disk, steps, acknowledged_states)
            disk.crash(rng, mode)
            if rng.random() < 0.2:
                disk.crash_at = disk.steps + rng.randint(1, 6)
                with contextlib.suppress(PowerCut):
                    if Wal.exists(DIRECTORY, disk):
                        Wal.open(DIRECTORY, disk, 4096)
                disk.crash(rng)
                state_count += 1
            disk.crash_at = None
            where = f"seed {seed}, cut {crash_step}, {mode} ({attempt})"
            try:
                recover_and_check(disk, acknowledged_states, where)
            except Exception as problem:  # any exception that keeps a log from opening is a violation
                return Outcome(seed, f"{where}: {problem!r}", Counter(states=state_count))
            state_count += 1
    return Outcome(seed, "", Counter(states=state_count))
