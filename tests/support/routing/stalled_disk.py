"""Stalls the disk of a running member, by delaying its syncs with strace."""

import contextlib
import os

from tools.launcher.programs import require_program, require_root

SYNC_CALLS = "fsync,fdatasync,pwritev2"


@contextlib.asynccontextmanager
async def stalled_disk(programs, pid, write):
    """Slows a member's disk while `write()` is awaited a few times, and then stalls it. The event loop itself waits for
    a fast disk, so a sudden stall would freeze the whole member, which is easier to detect."""
    require_root("trace a member")
    async with _delayed_syncs(programs, pid, "10ms"):
        for _ in range(5):
            await write()
    async with _delayed_syncs(programs, pid, "600s"):
        yield


@contextlib.asynccontextmanager
async def _delayed_syncs(programs, pid, delay):
    options = [
        f"--trace={SYNC_CALLS}",
        f"--inject={SYNC_CALLS}:delay_enter={delay}",
        f"--output={os.devnull}",
    ]
    tracer = await programs.start("strace", [require_program("strace"), "-f", *options, f"--attach={pid}"])
    await tracer.wait_line("attached")
    try:
        yield
    finally:
        await tracer.kill()
