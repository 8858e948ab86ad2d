"""Makes one machine of three ten times slower: its processor, its network or its disk. Measures how long puts through
another member then take more than twice as long as before, and their p99 in each second."""

import asyncio
import os
import struct
import time
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.cases.failover import steady
from benchmarks.harness.bench import leader_of
from benchmarks.harness.place import CPU_PERIOD_US, MEMORY, Machines
from benchmarks.harness.raw_client import RawConnection
from benchmarks.reports.figures import ETCD, KVSTORE, Figure, percentile
from benchmarks.reports.recovery import WINDOW_S, recovered
from tools.launcher.hosts import run_shell

DELAY_MS, CORES = 1.0, 0.5
TIMES = 10
SLOW_DISK_WRITES_PER_S = 30
"""A sync then takes 30 to 60 ms."""
DISK_BYTES = 512 << 20
DISK_GROUPS = Path("/sys/fs/cgroup/blkio")
SETTLED_S = 12.0
"""After the start, until a leader may hand over."""
BEFORE_S, SLOW_S = 5.0, 20.0
SECONDS = range(-2, 19)
"""Their ends, from when the machine became slow."""


@dataclass
class SlowableMachines(Machines):
    """Each has a network, a share of the processor and a disk of its own, which is in memory."""

    disks: dict[str, tuple[Path, Path]] = field(default_factory=dict)
    """By machine: its control group for the disk, and where that is mounted."""

    def _disk_of(self, host, disk):
        path, image = disk / host.name, MEMORY / f"{disk.name}-{host.name}"
        path.mkdir()
        image.touch()
        os.truncate(image, DISK_BYTES)
        run_shell(f"mkfs.ext4 -q {image}; mount -o loop {image} {path}")
        group = DISK_GROUPS / f"{disk.name}-{host.name}"
        group.mkdir()
        self.disks[host.name] = group, path
        return path

    def _within(self, host):
        group, _ = self.disks[host.name]
        return [*super()._within(host), "sh", "-c", f'echo 0 > {group}/cgroup.procs && exec "$@"', "sh"]

    def slow_processor(self, name):
        period_us = 2 * CPU_PERIOD_US  # the kernel takes no quota below 1 ms
        group = self.groups[name]
        (group / "cpu.cfs_period_us").write_text(str(period_us))
        (group / "cpu.cfs_quota_us").write_text(str(round(CORES * period_us / TIMES)))

    def slow_network(self, name):
        assert self.delays is not None, "the network has no delay"
        with self.delays.open("r+b") as file:
            file.seek(8 * list(self.groups).index(name))
            file.write(struct.pack("d", TIMES * DELAY_MS / 1000))

    def slow_disk(self, name):
        group, path = self.disks[name]
        device = path.stat().st_dev
        rule = f"{os.major(device)}:{os.minor(device)} {SLOW_DISK_WRITES_PER_S}"
        (group / "blkio.throttle.write_iops_device").write_text(rule)


PARTS = {
    "processor": SlowableMachines.slow_processor,
    "network": SlowableMachines.slow_network,
    "disk": SlowableMachines.slow_disk,
}


async def measure(bench):
    if not bench.has_machines or not DISK_GROUPS.exists():
        bench.say("skipped: needs root, and control groups of version 1")
        return []
    figures = []
    for who in bench.size(("leader", "follower"), ("leader",)):
        for part, slow_down in PARTS.items():
            name = f"slow {part} of {'the leader' if who == 'leader' else 'a follower'}"
            seconds = {}
            p99 = {}
            for server in (KVSTORE, ETCD):
                samples, event = await load_beside(bench, server, slow_down, who)
                found = recovered(samples, event, event + SLOW_S - 2 * WINDOW_S)
                seconds[server] = [SLOW_S if found is None else found]
                p99[server] = [p99_ms(samples, event + second - 1) for second in SECONDS]
                bench.say(f"{name}, {server}: {seconds[server][0]:.2f} s")
            figures.append(Figure(name, "until put p99 is at most twice its normal", "s", seconds))
            figures += [
                Figure(
                    name,
                    f"put p99, second {second}",
                    "ms",
                    {server: [each[at]] for server, each in p99.items()},
                    load=second,
                )
                for at, second in enumerate(SECONDS)
            ]
    return figures


async def load_beside(bench, server, slow_down, who):
    """Puts through a member whose machine stays as it is, and when another one became slow."""
    place = SlowableMachines(DELAY_MS, CORES)
    async with bench.anew(place=place, servers=(server,)) as apart:
        await asyncio.sleep(SETTLED_S)
        leader = await leader_of(apart.clusters[server])
        other, quick = (member for member in apart.clusters[server].members if member is not leader)
        slow = leader if who == "leader" else other
        connection = await RawConnection.connect(quick.endpoint)
        async with steady(connection) as samples:
            await asyncio.sleep(BEFORE_S)
            event = time.perf_counter()
            slow_down(place, slow.name)
            await asyncio.sleep(SLOW_S)
        connection.close()
    for group, path in place.disks.values():
        run_shell(f"umount {path}; rmdir {group}")
    return list(samples.values()), event


def p99_ms(samples, start):
    took = [each.took or SLOW_S for each in samples if start <= each.due < start + 1]
    return 1e3 * percentile(took, 0.99)
