"""Unmaps the pages of the database that were read, in a thread. They stay in the page cache, and do not count as the
member's memory. Mapping the file again does the same on the event loop, in 2 ms for each 100 MiB."""

from __future__ import annotations

import os
from typing import Final

MANY_BYTES: Final = 96 << 20
STEP_BYTES: Final = 64 << 20
"""The event loop may have to wait for one step, when it takes memory from the system."""
_MADV_DONTNEED: Final = 4


def are_many() -> bool:
    """Pages of all files that this process has mapped. False where the system does not tell."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            pages = int(file.read(200).split()[2])
    except (OSError, ValueError, IndexError):
        return False
    return pages * os.sysconf("SC_PAGE_SIZE") > MANY_BYTES


def unmap(path: str) -> None:
    """Blocking. The file must stay mapped meanwhile: other memory at its address would be lost."""
    import ctypes  # late, because an idle member does not need it

    advise = ctypes.CDLL(None).madvise
    advise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    name, size = os.fsencode(os.path.realpath(path)), os.path.getsize(path)
    with open("/proc/self/maps", "rb") as file:
        maps = [line.rstrip(b"\n").split(None, 5) for line in file]
    for addresses in [fields[0] for fields in maps if fields[5:] == [name] and fields[1] == b"r--s"]:
        start, end = (int(each, 16) for each in addresses.split(b"-"))
        for at in range(start, min(end, start + size), STEP_BYTES):
            advise(at, min(STEP_BYTES, end - at), _MADV_DONTNEED)
