"""Raises the open file limit, because each client needs a file descriptor and the default soft limit is often 1,024."""

from __future__ import annotations

import contextlib
import resource


def raise_limit() -> None:
    """Raises this process's soft limit on open files to the hard limit, as Go programs such as etcd do."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with contextlib.suppress(OSError, ValueError):  # macOS allows less than it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
