"""Where a cluster stands: on the loopback of this machine, or on machines of their own. The cases do not know."""

import atexit
import contextlib
import itertools
import sys
import tempfile
from array import array
from dataclasses import dataclass, field
from pathlib import Path

from tools.launcher.cluster import Cluster, new_cluster, new_member
from tools.launcher.hosts import Host, address, make_bridge, run_shell

CGROUPS, MEMORY = Path("/mnt"), Path("/dev/shm")
"""Mounted for this program alone, which has a mount namespace of its own."""
CORES = 0.5
CPU_PERIOD_US = 10_000
MOST_WEIGHT, MOST_SHARES = 10_000, 262_144  # a member gets what is its own, whatever else runs
DELAYED_MTU = 65_000
SYNCS = "fsync,fdatasync,msync,pwritev2"
"""What waits for the disk. kvstore calls pwritev2 only with RWF_DSYNC."""
STRACE_US = 50
"""What strace itself takes for each of them."""


_numbers = itertools.count(2)  # of machines; 1 are the clients


def prepare():
    """Makes it possible to start Machines. Once, after tools.launcher.hosts.isolate()."""
    make_bridge()
    run_shell(
        f"""mount -t tmpfs none {MEMORY}
        mount -t cgroup -o cpu none {CGROUPS} || {{
            mount -t cgroup2 none {CGROUPS}
            echo +cpu > {CGROUPS}/cgroup.subtree_control
        }}
        # What runs that were killed have left behind. Groups in use stay.
        find {CGROUPS} -maxdepth 1 -name 'kvstore-*' -mmin +1 -exec rmdir {{}} + || true"""
    )


def _remove(group):
    with contextlib.suppress(OSError):  # a process has not ended yet
        group.rmdir()


def _member_options(server, flags, scheme):
    """Returns arguments for new_member(). With https, clients and peers use self-signed certificates."""
    tls = ["--auto-tls", "--peer-auto-tls"] if scheme == "https" else []
    return {"server": server, "flags": [*tls, *flags], "scheme": scheme, "client_scheme": scheme}


class Loopback:
    async def start(self, server, folder, programs, count, flags, scheme):
        """Starts members, and returns when all serve. They end with `programs`."""
        return await new_cluster(folder, count, **_member_options(server, flags, scheme)).start(programs)

    def share_of_cpu(self, name):
        """The command that runs a program within a share of its own: here there are none."""
        return []


@dataclass
class Machines:
    """Each member has an address, a share of the CPU and a disk of its own. Needs prepare().

    delay_ms: what a packet takes from one member to another; clients are near to all. cores: the most that a member
    gets, so that none can use what another leaves. sync_ms: what a sync takes, with files in memory; None: the disk is
    that of this machine."""

    delay_ms: float | None = None
    cores: float | None = None
    sync_ms: float | None = None
    groups: dict[str, Path] = field(default_factory=dict)
    """The control group of each member, by its name."""
    delays: Path | None = None
    """What the network reads: see delayed_network.py."""

    async def start(self, server, folder, programs, count, flags, scheme):
        hosts = [Host(f"m{number}", address(number)) for number in itertools.islice(_numbers, count)]
        peer_hosts = [host.address for host in hosts]
        if self.delay_ms:
            peer_hosts = await self._connect(hosts, programs)
        disk = folder if self.sync_ms is None else MEMORY / folder.name
        disk.mkdir(exist_ok=True)
        members, options = [], _member_options(server, flags, scheme)
        for host, peer_host in zip(hosts, peer_hosts, strict=True):
            member = new_member(
                host.name, self._disk_of(host, disk), host=host.address, peer_host=peer_host, **options
            )
            member.program = [*self._within(host), *member.program]
            member.log_path = folder / member.log_path.name  # the log must not share the measured disk
            members.append(member)
        return await Cluster(members).start(programs)

    async def _connect(self, hosts, programs):
        """Connects these machines by a second network, which is slow. Returns their addresses there."""
        taps = [f"slow-{host.name}" for host in hosts]
        assert self.delay_ms, "there is no delay"
        self.delays = Path(tempfile.mkstemp(prefix="delays-", dir=MEMORY)[1])
        self.delays.write_bytes(array("d", [self.delay_ms / 1000] * len(hosts)).tobytes())
        module = "benchmarks.harness.delayed_network"
        network = await programs.start("network", [sys.executable, "-m", module, str(self.delays), *taps])
        await network.wait_line("ready")
        addresses = []
        for number, (host, tap) in enumerate(zip(hosts, taps, strict=True)):
            addresses.append(host.address.replace("10.77.", "10.78."))
            run_shell(f"ip link set {tap} netns {host.pid}")
            host.shell(
                f"""ip link set {tap} address 02:00:00:00:00:{number:02x} mtu {DELAYED_MTU}
                ip addr add {addresses[-1]}/16 dev {tap}
                ip link set {tap} up"""
            )
        return addresses

    def _disk_of(self, host, disk):
        return disk

    def _within(self, host):
        return [*self._delay_syncs(), *host.enter, *self.share_of_cpu(host.name)]

    def share_of_cpu(self, name):
        """The command that runs a program, which has this name, within a share of its own."""
        group = self.groups[name] = Path(tempfile.mkdtemp(prefix="kvstore-", dir=CGROUPS))
        atexit.register(_remove, group)
        quota_us = round((self.cores or CORES) * CPU_PERIOD_US)
        if (group / "cpu.max").exists():
            limits = {"max": f"{quota_us} {CPU_PERIOD_US}", "weight": MOST_WEIGHT}
        else:
            limits = {"cfs_period_us": CPU_PERIOD_US, "cfs_quota_us": quota_us, "shares": MOST_SHARES}
        for name, value in limits.items():
            (group / f"cpu.{name}").write_text(str(value))
        return ["sh", "-c", f'echo 0 > {group}/cgroup.procs && exec "$@"', "sh"]

    def _delay_syncs(self):
        """strace injects the delay, in the kernel's own calls: also in those of a program in Go."""
        if self.sync_ms is None:
            return []
        delay_us = max(1, round(self.sync_ms * 1000) - STRACE_US)
        quiet = ["strace", "-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null"]
        return [*quiet, "-e", f"trace={SYNCS}", "-e", f"inject={SYNCS}:delay_enter={delay_us}"]
