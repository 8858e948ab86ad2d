"""Determines how much memory this process may use: the host's memory, or the cgroup limit if that is lower. Containers
and systemd's MemoryMax and MemoryHigh set such limits."""

import os
import re
from collections.abc import Iterator

GROUPS = "/sys/fs/cgroup"
_OWN = "/proc/self/cgroup"
_MEMINFO = "/proc/meminfo"


def available_bytes(groups: str = GROUPS, own: str = _OWN, meminfo: str = _MEMINFO) -> int:
    """Returns the memory limit in bytes. `groups` is the mount point of the cgroups, and `own` is the file that
    lists this process's cgroups. Tests override the paths."""
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    files = [
        *group_files("", "memory.max", groups, own),
        # Above memory.high, the kernel all but stops a process without swap.
        *group_files("", "memory.high", groups, own),
        *group_files("memory", "memory.limit_in_bytes", groups, own),
    ]
    limits = [read_text(path).strip() for path in files]
    # A system container, such as LXC's, hides its cgroup's limit, and shows it as the total of /proc/meminfo.
    totals = [int(kib) << 10 for kib in re.findall(r"^MemTotal: +([1-9]\d*) kB", read_text(meminfo))]
    return min([host_bytes, *totals, *(int(limit) for limit in limits if limit.isdecimal())])


def group_files(controller: str, name: str, groups: str = GROUPS, own: str = _OWN) -> Iterator[str]:
    """Yields the paths of the file `name` in this process's cgroup and in all ancestor cgroups. The root is included,
    because a container may see its own cgroup as the root. `controller` is "" for cgroup v2, which has no
    per-controller hierarchies."""
    for line in read_text(own).splitlines():
        _, controllers, path = line.split(":", 2)
        while controller in controllers.split(","):
            yield os.path.join(groups, controller, path.strip("/"), name)
            if path in ("", "/"):
                break
            path = os.path.dirname(path)


def read_text(path: str) -> str:
    """Returns the contents of a file, or "" if it cannot be read."""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read()
    except OSError:
        return ""
