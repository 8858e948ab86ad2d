"""The memory of a member's processes. Pages that they share count once."""

import os
from pathlib import Path

import pytest

from benchmarks.cases.memory import total_memory

LIBRARY = """\
7f0000000000-7f0000100000 r-xp 00000000 fe:00 1234    /usr/lib/libone.so
Size:               1024 kB
Rss:                 {rss} kB
Pss:                  10 kB
Anonymous:            {anonymous} kB
VmFlags: rd ex mr mw me
"""
DATABASE = """\
7f1000000000-7f1000100000 r--s 00000000 fe:00 1235    /var/lib/a data base/state.mdb
Size:               1024 kB
Rss:                 800 kB
Pss:                 {pss} kB
Anonymous:             0 kB
"""
HEAP = """\
55a000000000-55a000100000 rw-p 00000000 00:00 0       [heap]
Rss:                 300 kB
Pss:                 300 kB
Anonymous:           300 kB
7f2000000000-7f2000100000 rw-p 00000000 00:00 0
Rss:                 100 kB
Pss:                 100 kB
Anonymous:           100 kB
"""


def test_pages_that_two_processes_share_count_once():
    parent = LIBRARY.format(rss=512, anonymous=12) + DATABASE.format(pss=600) + HEAP
    child = LIBRARY.format(rss=412, anonymous=12) + DATABASE.format(pss=424) + HEAP
    both = total_memory([parent, child])
    assert both.anonymous * 1024 == pytest.approx(12 + 400 + 12 + 400)
    assert both.resident * 1024 == pytest.approx(500 + 1024 + both.anonymous * 1024)


def test_memory_of_one_process_is_its_resident_size():
    """This holds for files with several mappings too. The tolerance covers the few pages that the kernel maps."""
    rollup = Path(f"/proc/{os.getpid()}/smaps_rollup").read_text()
    resident = next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Rss:"))
    memory = total_memory([Path("/proc/self/smaps").read_text()])
    assert memory.resident == pytest.approx(resident / 1024, rel=0.05)
    assert 0 < memory.anonymous < memory.resident
