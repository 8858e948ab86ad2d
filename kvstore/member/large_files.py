"""Deletes large files, such as snapshots, without stalling other disk writes. This takes at least one second per GB.

The space is freed in steps. On ext4, freeing 1.5 GB in one operation delays the syncs of other files, including the
write-ahead log, by up to 290 ms. Freeing it in steps reduces the delay to 26 ms.
"""

import fcntl
import os
import sys
import threading
import time
from collections.abc import Iterable
from typing import Final

STEP_BYTES: Final = 16 << 20
PAUSE_S: Final = 0.005


def delete(path: str) -> None:
    """Deletes a file. Blocks, so call it in a worker thread."""
    free(_open_and_unlink(path))


def delete_in_background(paths: Iterable[str]) -> None:
    """Unlinks the files, and frees their space in a background thread. Used when a member starts."""
    descriptors = [_open_and_unlink(path) for path in paths]

    def free_all() -> None:
        for descriptor in descriptors:
            free(descriptor)

    if descriptors:
        threading.Thread(target=free_all, daemon=True).start()


def free(descriptor: int) -> None:
    """Frees the space of an unlinked file and closes it. Blocks, so call it in a worker thread."""
    try:
        status = os.fstat(descriptor)
        if status.st_size > STEP_BYTES and not status.st_nlink and _is_open_only_here(descriptor):
            for size in range(status.st_size - STEP_BYTES, 0, -STEP_BYTES):
                os.ftruncate(descriptor, size)
                time.sleep(PAUSE_S)
    finally:
        os.close(descriptor)


def _is_open_only_here(descriptor: int) -> bool:
    """Returns whether the file is certainly not open or mapped anywhere else. Truncating it would otherwise crash a
    process that is exporting or checking a replaced database."""
    if sys.platform != "linux":
        return False
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)  # granted only to a file's sole user
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return False
    return True


def _open_and_unlink(path: str) -> int:
    descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    os.unlink(path)
    return descriptor
