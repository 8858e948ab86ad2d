"""Raises the open file limit, because each client needs a file descriptor and the default soft limit is often 1,024."""

import contextlib
import resource

MACOS_OPEN_MAX = 10240
"""The number of open files that macOS always allows. macOS may reject a soft limit that equals the hard limit, and its
default soft limit is 256.
"""


def raise_limit() -> None:
    """Raises this process's soft limit on open files to the hard limit, as Go programs such as etcd do."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return
    for limit in (hard, max(soft, MACOS_OPEN_MAX)):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return
