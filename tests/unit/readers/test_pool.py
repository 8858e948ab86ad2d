"""When a member starts read processes, and how many connections each gets."""

import os
from types import SimpleNamespace

import pytest

from kvstore.member.readers import cores, pool

TICK_S = 0.1


class FakeChild:
    def __init__(self):
        self.lent, self.is_ready = [], True

    @property
    def active_count(self):
        return len(self.lent)

    def tick(self): ...

    def recall(self):
        while self.lent:
            self.lent.pop().is_lent = False

    def lend(self, connection):
        connection.is_lent = True
        self.lent.append(connection)


class FakeConnection:
    is_lent = False

    def only_calls(self, path, since):
        return not self.is_lent


def shares(
    monkeypatch,
    *,
    busy=1.0,
    gets=50_000,
    cores_idle=3.0,
    allowed=9.0,
    count_max=8,
    memory=1 << 34,
    auth=False,
):
    """Of eight connections, how many each process has after five seconds. Each process takes a core."""
    at = SimpleNamespace(now=0.0, idle_s=0.0)
    off = SimpleNamespace(enabled=auth, rated=False)
    meter = SimpleNamespace(ranges=0)
    context = SimpleNamespace(
        now=lambda: at.now,
        config=SimpleNamespace(max_read_processes=count_max),
        machine=SimpleNamespace(memory_bytes=memory, meter=meter, auth=off, quotas=off, is_cut_over=False),
        driver=SimpleNamespace(leader_id=1),
        long_calls=SimpleNamespace(seconds=0.0),
    )
    monkeypatch.setattr(pool, "time", SimpleNamespace(thread_time=lambda: busy * at.now))
    monkeypatch.setattr(cores, "idle_seconds", lambda: at.idle_s)
    monkeypatch.setattr(cores, "allowed_cores", lambda: allowed)
    readers = pool.ReadPool(context, [SimpleNamespace(connections=[FakeConnection() for _ in range(8)])])
    readers._start = lambda: readers.children.append(FakeChild())
    for _ in range(50):
        at.now += TICK_S
        at.idle_s += TICK_S * max(0.0, cores_idle - len(readers.children))
        meter.ranges += gets * TICK_S
        readers.tick()
    return [len(child.lent) for child in readers.children]


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ({"cores_idle": 1.0}, [4]),
        ({}, [2, 2, 2]),
        ({"count_max": 1}, [4]),
        ({"allowed": 2.0}, [4]),
        ({"memory": 512 << 20}, [4]),
        *(
            ({name: value}, [])
            for name, value in (("busy", 0.5), ("gets", 100), ("cores_idle", 0.2), ("auth", True))
        ),
        *(({name: value}, []) for name, value in (("allowed", 1.0), ("count_max", 0), ("memory", 128 << 20))),
    ],
    ids=str,
)
def test_processes_and_their_connections(monkeypatch, setting, expected):
    assert shares(monkeypatch, **setting) == expected


def test_idle_time_is_that_of_the_cores_that_may_be_used(tmp_path):
    own, second = min(os.sched_getaffinity(0)), os.sysconf("SC_CLK_TCK")
    (tmp_path / "stat").write_text(
        f"cpu  1 1 1 999 9\ncpu{own} 1 1 1 {2 * second} {second} 5\ncpu9999 1 1 1 999 9\n"
    )
    assert cores.idle_seconds(str(tmp_path / "stat")) == 3
    assert cores.idle_seconds(str(tmp_path / "none")) == 0


@pytest.mark.parametrize(
    ("own", "files", "expected"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "150000 100000"}, 1.5),
        ("1:cpu,cpuacct:/a", {"cpu/a/cpu.cfs_quota_us": "50000", "cpu/a/cpu.cfs_period_us": "100000"}, 0.5),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, float("inf")),
    ],
)
def test_limits_of_control_groups(tmp_path, own, files, expected):
    for name, text in {"own": own, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert cores.allowed_cores(str(tmp_path), str(tmp_path / "own")) == expected
