"""After a power cut or a disk error at any step of a run, the log recovers with all acknowledged data, and with
nothing that was not written."""

import errno
import random

import pytest

from kvstore.member.wal.log import Wal, WalFailed, WalLocked
from raft.log import Entry, HardState
from tests.integration.crash.power_cuts import cut_everywhere
from tests.support.depth import scaled
from tests.unit.wal.reference_run import DIRECTORY, Model, batch_of, execute, new_log, plan, recover_and_check
from tests.unit.wal.simulated_disk import SimulatedDisk


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, scaled(1) + 1))
def test_power_cut_at_every_step_of_a_run(seed):
    outcome = cut_everywhere(seed)
    assert outcome.counts["states"] and not outcome.violation


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_error_at_any_step_stops_the_log_and_loses_nothing_acknowledged(code):
    steps, complete_run = plan(1, 25), SimulatedDisk()
    execute(complete_run, steps, [])
    for step in range(2, complete_run.steps):
        disk, promised = SimulatedDisk(), list[Model]()
        disk.fail_at[step] = code
        with pytest.raises(WalFailed, match="write-ahead log failed: /wal"):
            execute(disk, steps, promised)
        disk.fsync_broken = False
        disk.crash(random.Random(step))
        recover_and_check(disk, promised, f"error at {step}: {disk.story[step - 1]}")


def test_nothing_is_written_after_a_failed_sync():
    disk, wal = new_log()
    batch = batch_of(Entry(1, 1, b"lost"))
    disk.fail_at[disk.steps + 2] = errno.EIO
    with pytest.raises(WalFailed):
        wal.append(batch)
    steps = disk.steps
    with pytest.raises(WalFailed):
        wal.append(batch)
    with pytest.raises(WalFailed):
        wal.seal(HardState())
    wal.close()
    assert disk.steps == steps


def test_log_is_locked():
    disk, wal = new_log()
    with pytest.raises(WalLocked, match="another process uses the write-ahead log in /wal"):
        Wal.open(DIRECTORY, disk, 4096)
    wal.close()
    Wal.open(DIRECTORY, disk, 4096)[0].close()
