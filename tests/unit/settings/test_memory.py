"""The memory that a member may use is derived from its cgroups (v1 or v2)."""

import os

import pytest

from kvstore.member.settings.memory import available_bytes

HOST_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize(
    ("proc_cgroup", "limits", "available"),
    [
        ("0::/", {"memory.max": "67108864"}, 64 << 20),
        ("0::/a/b", {"a/memory.max": "1000", "a/b/memory.max": "max", "memory.max": "2000"}, 1000),
        ("5:cpu,memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": "3000"}, 3000),
        ("5:memory:/docker/x", {"memory/memory.limit_in_bytes": "4000"}, 4000),  # inside a container
        ("5:memory:/", {"memory/memory.limit_in_bytes": str(1 << 62)}, HOST_BYTES),
        ("0::/a", {"a/memory.max": "max"}, HOST_BYTES),
        ("5:cpu:/", {"memory/memory.limit_in_bytes": "1"}, HOST_BYTES),
        ("", {}, HOST_BYTES),
        ("0::/a", {"a/memory.max": "2000", "a/memory.high": "1000", "memory.high": "max"}, 1000),
        # LXC
        ("0::/", {"memory.max": "max", "meminfo": "MemTotal:     131072 kB\nMemFree:  1 kB"}, 128 << 20),
        ("0::/", {"memory.max": "1000", "meminfo": "MemTotal:     131072 kB"}, 1000),
    ],
)
def test_the_lowest_limit_counts(tmp_path, proc_cgroup, limits, available):
    for name, limit in limits.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{limit}\n")
    (tmp_path / "own").write_text(f"{proc_cgroup}\n" if proc_cgroup else "")
    assert available_bytes(str(tmp_path), str(tmp_path / "own"), str(tmp_path / "meminfo")) == available
