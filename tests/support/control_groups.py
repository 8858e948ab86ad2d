"""Memory limits for test processes, as a container engine sets them. Creating control groups requires root."""

import contextlib
import os
from pathlib import Path

from tools.launcher.cluster import running_cluster
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

ROOT = Path("/sys/fs/cgroup")
LIMIT_BYTES = 128 << 20
"""The limit that the manual recommends for production."""


class MemoryGroup:
    """A control group with a memory limit and no swap, nested in the group of this process."""

    def __init__(self, name, limit_bytes):
        """Raises MissingRequirement if the user is not root, and OSError if the group cannot be created."""
        require_root("create control groups")
        current_groups = dict(
            line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines()
        )
        self._is_v1 = "memory" in current_groups
        parent = (
            ROOT / "memory" / current_groups["memory"].lstrip("/")
            if self._is_v1
            else ROOT / current_groups[""].lstrip("/")
        )
        self.path = parent / f"kv-test-{os.getpid()}-{name}"
        self.path.mkdir()
        limit, swap = (
            ("memory.limit_in_bytes", "memory.swappiness")
            if self._is_v1
            else ("memory.max", "memory.swap.max")
        )
        try:
            (self.path / limit).write_text(str(limit_bytes))
        except OSError:
            self.path.rmdir()
            raise
        with contextlib.suppress(OSError):  # the kernel may not account for swap
            (self.path / swap).write_text("0")

    @property
    def launcher(self):
        """A command prefix that runs a program in the group."""
        return ("sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.path / "cgroup.procs"))

    @property
    def oom_kills(self):
        return self._counter("memory.oom_control" if self._is_v1 else "memory.events", "oom_kill")

    @property
    def anonymous_bytes(self):
        """The memory in use that the kernel cannot reclaim, unlike the page cache."""
        return self._counter("memory.stat", "rss" if self._is_v1 else "anon")

    def _counter(self, file, name):
        return int(dict(line.split() for line in (self.path / file).read_text().splitlines())[name])

    def remove(self):
        """Waits until the processes of the group have exited, and removes it."""
        # A killed member's database check runs to its end at the lowest priority, which is slow on a busy host.
        wait_for(lambda: not self._commands(), lambda: f"the exit of {self._commands()}", timeout_s=300)
        self.path.rmdir()

    def _commands(self):
        commands = []
        for pid in (self.path / "cgroup.procs").read_text().split():
            with contextlib.suppress(OSError):  # The process has just exited.
                commands.append(Path("/proc", pid, "cmdline").read_text().replace("\0", " "))
        return commands


@contextlib.contextmanager
def limited_cluster(size, limited=("m1", "m2", "m3")):
    """Runs a cluster whose named members have the limit, and fails if the kernel kills one of their processes."""
    groups = {}

    def limit(member):
        if member.name in limited:
            group = groups[member.name] = MemoryGroup(member.name, LIMIT_BYTES)
            member.program = (*group.launcher, *member.program)

    try:
        with running_cluster(size=size, prepare=limit) as cluster:
            yield cluster
    finally:
        killed_members = [name for name, group in groups.items() if group.oom_kills]
        for group in groups.values():
            group.remove()
        assert not killed_members, f"out of memory: {killed_members}"
