"""Every client is an open file. Shells allow a process 1,024 of them, and more if it asks."""

from __future__ import annotations

import contextlib
import resource


def raise_limit() -> None:
    """Raises this process's limit of open files as far as it may, as Go programs such as etcd do."""
    allowed, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if allowed != most:
        with contextlib.suppress(OSError, ValueError):  # macOS allows less than it says
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
