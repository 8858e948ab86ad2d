"""Measures the disk usage of a member, and waits for the work that it does after its last response."""

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from benchmarks.cases.background_load import compact
from benchmarks.cases.cpu import cpu_s
from benchmarks.harness.bench import Bench
from tools.launcher.cluster import Member

MIB = 1 << 20
QUOTA = f"--quota-backend-bytes={8 << 30}"
IDLE_S, IDLE_CORES = 0.2, 0.05
"""A member is idle if it uses less than IDLE_CORES for IDLE_S seconds."""
SECTOR_BYTES = 512


@contextlib.asynccontextmanager
async def single_member(bench: Bench, server: str) -> AsyncIterator[Member]:
    """Starts a cluster of one member. Afterwards, it stops the member and deletes its data."""
    async with bench.separate_cluster(server, 1, [QUOTA]) as cluster:
        yield cluster.members[0]
    shutil.rmtree(cluster.members[0].data_dir)


async def commit(member: Member, revision: int) -> None:
    """Makes a member commit all writes to its database, which it might defer for seconds, and waits until it is idle.
    It does so with a physical compaction. `revision` should be the oldest revision that is not compacted yet."""
    await compact(member.endpoint, revision)
    await wait_until_idle(member.pid)


async def wait_until_idle(pid: int) -> None:
    """Waits until a member and its child processes are idle. Raises TimeoutError after a minute."""
    async with asyncio.timeout(60):
        while True:
            before = cpu_s(pid)
            await asyncio.sleep(IDLE_S)
            if cpu_s(pid) - before < IDLE_S * IDLE_CORES:
                return


def database_mib(member: Member) -> float:
    """Returns the disk space of the database file, as `du` reports it. etcd's file has an unallocated tail."""
    kvstore_file = member.data_dir / "member/db/state.mdb"
    path = kvstore_file if kvstore_file.exists() else member.data_dir / "member/snap/db"
    return path.stat().st_blocks * SECTOR_BYTES / MIB


def device_written_mib(path: Path) -> float | None:
    """Syncs all file systems, and returns how much was written to the block device of `path` since the host started.
    Returns None if the file system has no block device.

    The count includes the file system's journal and all other processes, so the host must be idle. The alternative,
    write_bytes in /proc/PID/io, counts an entire large folio for each modified page and can be three times too high."""
    device = path.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not counters.exists():
        return None
    os.sync()
    return int(counters.read_text().split()[6]) * SECTOR_BYTES / MIB
