"""Temporary files that stay in memory if the system allows it, and so work on a full or read-only disk."""

import contextlib
import os
import sys
from collections.abc import Iterator
lazy import tempfile
lazy from typing import IO


def memory_file(content: bytes = b"") -> IO[bytes]:
    """Returns an unbuffered file without a name, positioned at its start. Raises OSError."""
    file = _create()
    try:
        while content:
            content = content[file.write(content) :]
        file.seek(0)
    except OSError:
        file.close()
        raise
    return file


@contextlib.contextmanager
def as_path(content: bytes) -> Iterator[str]:
    """Yields a path from which this process can read `content`, for libraries that need one. Raises OSError."""
    if sys.platform == "linux":
        with memory_file(content) as file:
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile() as named:
            named.write(content)
            named.flush()
            yield named.name


def _create() -> IO[bytes]:
    # Python builds for old systems, such as conda's, lack memfd_create, and a sandbox may forbid it.
    if hasattr(os, "memfd_create"):
        with contextlib.suppress(OSError):
            return open(os.memfd_create("kvstore"), "w+b", buffering=0)

    with contextlib.suppress(OSError):
        return tempfile.TemporaryFile(buffering=0, dir="/dev/shm")
    return tempfile.TemporaryFile(buffering=0)
