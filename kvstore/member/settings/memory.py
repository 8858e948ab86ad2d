"""How much memory this process may use: what the machine has, or the limit of its control groups, as containers and
systemd's MemoryMax set it."""

from __future__ import annotations

import os
from collections.abc import Iterator

GROUPS = "/sys/fs/cgroup"
_OWN = "/proc/self/cgroup"


def available_bytes(groups: str = GROUPS, own: str = _OWN) -> int:
    """groups, own: other paths are for tests."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    files = [
        *group_files("", "memory.max", groups, own),
        *group_files("memory", "memory.limit_in_bytes", groups, own),
    ]
    limits = [read_text(path).strip() for path in files]
    return min([machine, *(int(limit) for limit in limits if limit.isdecimal())])


def group_files(controller: str, name: str, groups: str = GROUPS, own: str = _OWN) -> Iterator[str]:
    """The paths of a file in this process's group and in those that it is in. A container may see its own group as the
    root. controller: "" for version 2 of control groups, which names none."""
    for line in read_text(own).splitlines():
        _, controllers, path = line.split(":", 2)
        while controller in controllers.split(","):
            yield os.path.join(groups, controller, path.strip("/"), name)
            if path in ("", "/"):
                break
            path = os.path.dirname(path)


def read_text(path: str) -> str:
    """Empty if the file cannot be read."""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read()
    except OSError:
        return ""
