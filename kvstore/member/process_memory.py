"""Measures and releases a process's memory. It imports almost nothing, because the storage process must stay small."""

import os


def anonymous_bytes(pid: int | str = "self") -> int:
    """Returns the memory of a process that the kernel cannot reclaim, or 0 if it is unknown."""
    try:
        with open(f"/proc/{pid}/statm", "rb") as file:
            pages = file.read().split()  # size, resident, shared, …
    except OSError:
        return 0
    return (int(pages[1]) - int(pages[2])) * os.sysconf("SC_PAGE_SIZE") if pages else 0


def trim_heap() -> None:
    """Returns the free parts of the heap to the system (malloc_trim(3)). Has no effect with another C library."""
    try:
        import ctypes

        ctypes.pythonapi.malloc_trim(0)  # the symbols of the whole process, including the C library
    except ImportError, AttributeError, OSError:
        return
