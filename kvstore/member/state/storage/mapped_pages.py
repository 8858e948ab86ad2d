"""Unmaps the database pages that were read, in a thread. The pages stay in the page cache, but no longer count as the
member's memory. Remapping the file has the same effect, but blocks the event loop for 2 ms per 100 MiB."""

import os
from typing import Final
lazy import ctypes

MANY_BYTES: Final = 96 << 20
STEP_BYTES: Final = 64 << 20
"""The bytes to unmap per system call. The call locks the address space, so the event loop may have to wait for one such
call when it allocates memory."""
_MADV_DONTNEED: Final = 4


def are_many() -> bool:
    """Returns whether this process has more than MANY_BYTES of file pages mapped, or False if that is unknown."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            pages = int(file.read(200).split()[2])
    except OSError, ValueError, IndexError:
        return False
    return pages * os.sysconf("SC_PAGE_SIZE") > MANY_BYTES


def unmap(path: str) -> None:
    """Releases the mapped pages of a file. Blocks. The file must stay mapped until this returns; otherwise, other
    memory at the same address would be discarded."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    name, size = os.fsencode(os.path.realpath(path)), os.path.getsize(path)
    with open("/proc/self/maps", "rb") as file:
        maps = [line.rstrip(b"\n").split(None, 5) for line in file]
    # A line has the fields: address range, permissions, offset, device, inode and path.
    for addresses in [fields[0] for fields in maps if fields[5:] == [name] and fields[1] == b"r--s"]:
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        for at in range(start, min(end, start + size), STEP_BYTES):
            madvise(at, min(STEP_BYTES, end - at), _MADV_DONTNEED)
