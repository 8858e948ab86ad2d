"""The log's thread distinguishes the disk's sync time from its own wait for the GIL."""

import ctypes
import sys
import threading
import time

import pytest

from kvstore.member.server.member import SWITCH_INTERVAL_S
from kvstore.member.wal.writer import WalWriter
from raft import Entry, Ready
from tests.unit.wal.reference_run import new_log

pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux counts a thread's context switches"
)
SLOW_S = 0.1
ATTEMPTS = 20


def measure_write(*, disk_s, gil_s):
    """Writes one frame to a disk that takes `disk_s`, while this thread holds the GIL for `gil_s` as a long step of the
    event loop does. Returns the measured duration, and the part of it that is attributed to the disk."""
    disk, wal = new_log(1 << 16)
    write, is_writing, may_finish, is_done = disk.write_durably, *(threading.Event() for _ in range(3))

    def write_slowly(*arguments, **options):
        is_writing.set()
        may_finish.wait()
        time.sleep(disk_s)
        write(*arguments, **options)

    disk.write_durably = write_slowly
    writer = WalWriter(wal, post=lambda *call: is_done.set(), on_persisted=print, on_failure=print)
    ready = Ready(1)
    ready.entries = [Entry(1, 1, b"")]
    hold_gil, interval_s = ctypes.PyDLL(None).usleep, sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    try:
        writer.submit(ready)
        assert is_writing.wait(30)
        may_finish.set()
        hold_gil(int(1e6 * gil_s))
        assert is_done.wait(30)
    finally:
        sys.setswitchinterval(interval_s)
        writer.close()
    assert (writer.failed, writer.disk_seconds.count) == (False, 1)
    return writer.sync_seconds.sum, writer.disk_seconds.sum


def test_a_long_step_of_the_event_loop_is_not_a_slow_disk():
    """On an overloaded host, the thread may also wait for a CPU, so one of several attempts must succeed."""
    writes = (measure_write(disk_s=0.001, gil_s=SLOW_S) for _ in range(ATTEMPTS))
    assert any(took_s >= SLOW_S and disk_s < took_s / 2 for took_s, disk_s in writes)


@pytest.mark.parametrize("gil_s", [0, SLOW_S / 20])
def test_a_slow_disk_is_measured_with_and_without_load(gil_s):
    writes = (measure_write(disk_s=SLOW_S, gil_s=gil_s) for _ in range(ATTEMPTS))
    assert any(disk_s > 0.8 * SLOW_S for _, disk_s in writes)
