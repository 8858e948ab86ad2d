"""How many cores this process could use and nobody does."""

from __future__ import annotations

import os

from kvstore.member.settings.memory import group_files, read_text

_STAT = "/proc/stat"
_IDLE_FIELDS = slice(4, 6)  # idle, and idle while a disk works


def idle_seconds(stat: str = _STAT) -> float:
    """Since the machine's start, of all cores that this process may run on. 0 where the system does not tell."""
    lines = [line.split() for line in read_text(stat).splitlines() if line.startswith("cpu")]
    own = {f"cpu{number}" for number in os.sched_getaffinity(0)} if lines else set()
    ticks = sum(int(field) for fields in lines if fields[0] in own for field in fields[_IDLE_FIELDS])
    return ticks / os.sysconf("SC_CLK_TCK")


def allowed_cores(*paths: str) -> float:
    """The limit of this process's control groups, such as `docker run --cpus`. paths: as for group_files()."""
    limits = [read_text(path).split() for path in group_files("", "cpu.max", *paths)]
    for path in group_files("cpu", "cpu.cfs_quota_us", *paths):
        limits.append((read_text(path) + " " + read_text(path.replace("_quota_us", "_period_us"))).split())
    cores = [int(each[0]) / int(each[1]) for each in limits if len(each) == 2 and each[0].isdecimal()]
    return min(cores, default=float("inf"))
