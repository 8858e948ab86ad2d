"""Emulated machines that each run one member with TLS. Each machine has a network namespace (tools/launcher/hosts.py),
and a disk that is an in-memory image with a real file system."""

import contextlib
import errno
import fcntl
import os
import shutil
import signal
import struct
import subprocess
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.client import Tls
from tests.support.forked import Forked
from tests.system.chaos.processes import clock_path, start_member, start_program
from tools.launcher.certificates import Authority, KeyPair
from tools.launcher.cluster import member_flags
from tools.launcher.hosts import CLIENT_ADDRESS, Host, address, make_bridge, run_shell
from tools.launcher.programs import KVSTORE, clean_environment
from tools.launcher.waiting import wait_for

DISK_BYTES = 320 << 20
"""The size of a disk. mkfs.xfs requires at least 300 MiB."""
FILE_SYSTEMS = {"ext4": "mkfs.ext4 -q -F -m 0", "xfs": "mkfs.xfs -q"}
SHUT_DOWN, WITHOUT_LOG_FLUSH = 0x8004587D, 2
"""The ioctl FS_IOC_GOINGDOWN and its flag. They make a file system drop all unsynced writes, like a power cut."""
HEARTBEAT_MS, ELECTION_MS, ELECTION_FACTOR_MAX = 100, 1000, 4
SNAPSHOT_ENTRIES = 1000
EXIT_LIMIT_S = 20.0
LOOP_SET_STATUS64, LOOP_GET_STATUS64, LOOP_STATUS_BYTES, SIZE_LIMIT_AT = 0x4C04, 0x4C05, 232, 32
"""The loop device ioctls, the size of struct loop_info64, and the offset of its size limit.

break_disk() limits a device to one sector, so that I/O to all other sectors fails. Filling the file system that holds
the image would not work, because the loop device would then report some lost writes as successful.
"""
SECTOR_BYTES = 512
CONTROL_GROUPS, CONTROLLERS = Path("/sys/fs/cgroup"), ("memory", "blkio")
MACHINES_MAX = 9
CERTIFICATE_DAYS = 400
"""Long enough that the certificates stay valid after any clock jump."""


def file_systems():
    """Returns the names of the file systems whose mkfs program is installed."""
    return [name for name, make in FILE_SYSTEMS.items() if shutil.which(make.split()[0])]


IMAGES = Path("/run/chaos")
"""The directory of the disk images. It is a tmpfs that is visible only in this mount namespace."""


def load_factor():
    """Returns the factor, at least 1, by which time limits are extended when the test host is overloaded."""
    return max(1.0, os.getloadavg()[0] / (os.cpu_count() or 1))


def prepare():
    """Creates the network bridge and the directory for disk images. Call it once, inside dedicated namespaces."""
    make_bridge()
    IMAGES.mkdir(exist_ok=True)
    run_shell(f"mount -t tmpfs none {IMAGES}")


@dataclass
class Machine:
    """One machine and its member. `reserved` is true while a fault controls the process, so that other faults leave it
    alone."""

    name: str
    address: str
    folder: Path
    command: Sequence[str]
    """The server program."""
    certificates: Path
    """The directory that make_certificates() has filled."""
    file_system: str = "ext4"
    votes: str = "yes"
    """The value is "yes" for a voter, "later" for a learner, or "never" for a read-only member."""
    newer: Sequence[str] = ()
    """The command to which the member will be upgraded, or () if no upgrade is pending."""
    flags: Sequence[str] = ()
    process: subprocess.Popen | Forked | None = None
    successor: subprocess.Popen | Forked | None = None
    """The kvstore process that copies the log of this machine's etcd, and takes over when etcd stops."""
    reserved: bool = False
    is_slow: bool = False
    unexpected_exits: list[int] = field(default_factory=list)
    """The exit status of each exit that the harness did not cause."""
    _blocked: Counter[str] = field(default_factory=Counter)
    _host: Host | None = None
    _oom_kills: int = 0
    groups: dict[str, Path] = field(default_factory=dict)
    """The member's control groups by controller. It is empty unless the kernel has cgroup v1."""

    @property
    def endpoint(self):
        return f"{self.address}:2379"

    @property
    def peer_url(self):
        return f"https://{self.address}:2380"

    @property
    def data_dir(self):
        return self._disk / "data"

    @property
    def _disk(self):
        return self.folder / self.name

    @property
    def _image(self):
        return IMAGES / self.name / "disk"

    @property
    def log_path(self):
        return self.folder / f"{self.name}.log"

    def build(self):
        """Creates the machine's network namespace, disk and control groups."""
        self._host = Host(self.name, self.address)
        self._disk.mkdir()
        self._image.parent.mkdir(exist_ok=True)
        run_shell(f"mount -t tmpfs none {self._image.parent}")
        self._image.touch()
        os.truncate(self._image, DISK_BYTES)
        run_shell(
            f"""{FILE_SYSTEMS[self.file_system]} {self._image}
            mount -o loop {self._image} {self._disk}"""
        )
        for controller in CONTROLLERS:
            if (CONTROL_GROUPS / controller / "cgroup.procs").exists():
                group = CONTROL_GROUPS / controller / f"{self.folder.name}-{self.name}"
                group.mkdir()
                self.groups[controller] = group

    def remove(self):
        """Kills the member, and removes the network namespace, disk and control groups."""
        self.kill()
        self._host.remove()
        run_shell(f"umount -l {self._disk}; umount -l {self._image.parent}")
        for group in self.groups.values():
            _remove_group(group)

    def shell(self, script):
        assert self._host is not None, f"{self.name} is not built"
        self._host.shell(script)

    def join(self, machines, state="existing"):
        """Sets the flags for a member without data, in a cluster of these machines."""
        cluster = ",".join(f"{machine.name}={machine.peer_url}" for machine in machines)
        ca_file, pair = _ca_path(self.certificates), _key_pair(self.certificates, self.name)
        factor = min(load_factor(), ELECTION_FACTOR_MAX)
        self.flags = [
            *member_flags(self.name, self.data_dir, f"https://{self.endpoint}", self.peer_url, cluster),
            *("--initial-cluster-state", state),
            *(*pair.flags(), f"--trusted-ca-file={ca_file}", "--client-cert-auth"),
            *(*pair.flags("peer-"), f"--peer-trusted-ca-file={ca_file}", "--peer-client-cert-auth"),
            *("--heartbeat-interval", str(int(factor * HEARTBEAT_MS))),
            *("--election-timeout", str(int(factor * ELECTION_MS))),
            *("--snapshot-count", str(SNAPSHOT_ENTRIES)),
            *("--bcrypt-cost", "4"),  # logins must finish before a fault disables authentication again
        ]

    def cut_power(self):
        """Kills the process, and discards the writes that were not synced."""
        descriptor = os.open(self._disk, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, SHUT_DOWN, struct.pack("I", WITHOUT_LOG_FLUSH))
        finally:
            os.close(descriptor)
        self.end(signal.SIGKILL, may_have_ended=True)

    def break_disk(self):
        """Makes all further reads and writes of the disk fail with EIO."""
        number = os.minor(os.stat(self._disk).st_dev)
        with open(f"/dev/loop{number}", "rb+", buffering=0) as device:
            status = bytearray(LOOP_STATUS_BYTES)
            fcntl.ioctl(device, LOOP_GET_STATUS64, status)
            struct.pack_into("Q", status, SIZE_LIMIT_AT, SECTOR_BYTES)
            fcntl.ioctl(device, LOOP_SET_STATUS64, status)

    def slow_disk(self, writes_per_s):
        """Limits the disk's writes per second, or removes the limit if given 0. Only synchronous writes are
        throttled."""
        number = os.stat(self._disk).st_dev
        rule = f"{os.major(number)}:{os.minor(number)} {writes_per_s}"
        (self.groups["blkio"] / "blkio.throttle.write_iops_device").write_text(rule)

    def limit_memory(self, spare_bytes):
        """Limits the member's memory to its current usage plus `spare_bytes`. None removes the limit."""
        group = self.groups["memory"]
        usage = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        limit = -1 if spare_bytes is None else int(usage["total_rss"]) + spare_bytes
        while True:
            try:
                (group / "memory.limit_in_bytes").write_text(str(limit))
                return
            except OSError as error:
                if error.errno != errno.EBUSY:
                    raise
            # The kernel refuses a limit below what it cannot reclaim. That also includes kernel memory, and whatever a
            # starting member has allocated since its usage was read.
            limit += spare_bytes

    def has_new_oom_kills(self):
        """Returns whether the kernel has killed one of the member's processes for lack of memory since the last call.
        The control group counts a kill before the process has exited."""
        lines = (self.groups["memory"] / "memory.oom_control").read_text().splitlines()
        previous, self._oom_kills = self._oom_kills, int(dict(map(str.split, lines))["oom_kill"])
        return self._oom_kills > previous

    @property
    def clock(self):
        """The file for set_clock(). Members of older versions have the real clock, and no file."""
        return clock_path(self.log_path)

    def restore_power(self):
        """Remounts the disk, which replays its journal, and starts the member. A broken disk works again, with the same
        data.

        Unmounting is retried because the member's child processes exit slightly later than the member.
        """
        self.end(signal.SIGKILL, may_have_ended=True)
        run_shell(
            f"""for attempt in $(seq 200); do umount {self._disk} 2>&1 && break; sleep 0.05; done
            mount -o loop {self._image} {self._disk}"""
        )
        self.start()

    # The process

    def start(self):
        assert self.process is None
        self.process = self._spawn(self.command)
        if self.snapshot.exists():
            self.follow()

    def _spawn(self, program):
        if tuple(program) == KVSTORE:
            process = start_member(self.flags, self._host.pid, self.log_path)
        else:
            process = start_program([*program, *self.flags], self._host.pid, self.log_path)
        for group in self.groups.values():
            (group / "cgroup.procs").write_text(str(process.pid))
        return process

    @property
    def snapshot(self):
        """The path of the etcd snapshot from which the successor starts."""
        return self.data_dir / "snapshot.db"

    def follow(self):
        """Starts the successor. Until take_over() is called, start() also restarts the successor."""
        self.successor = self._spawn(self.newer)

    def take_over(self, signal_number):
        """Stops etcd with a signal. The successor then takes over automatically."""
        successor, self.successor = self.successor, None
        self.snapshot.unlink()
        self.end(signal_number)
        self.process = successor
        self.upgrade()

    def end(self, signal_number, *, may_have_ended=False):
        """Sends a signal to the member, waits for it to exit, and kills its successor. An earlier exit is recorded as
        unexpected unless `may_have_ended` is true."""
        if self.process is not None:
            status = self.process.poll()
            if status is not None and not may_have_ended:
                self.unexpected_exits.append(status)
            self.process.send_signal(signal_number)
            try:
                self.process.wait(EXIT_LIMIT_S)
            except subprocess.TimeoutExpired:
                self.process.send_signal(signal.SIGKILL)
                self.process.wait()
            self.process = None
        if self.successor is not None:
            self.successor.send_signal(signal.SIGKILL)
            self.successor.wait()
            self.successor = None

    def kill(self):
        self.end(signal.SIGKILL)

    def signal(self, signal_number):
        if self.process is not None:
            self.process.send_signal(signal_number)

    @property
    def exit_status(self):
        """Returns the exit status if the member has exited on its own, and otherwise None."""
        return None if self.process is None else self.process.poll()

    @property
    def resource_usage(self):
        """The member's resident memory in MiB, and its number of open file descriptors."""
        folder = Path("/proc", str(self.process.pid))
        pages = int((folder / "statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") >> 20, len(list((folder / "fd").iterdir()))

    def upgrade(self):
        """Switches to the newer command, which takes effect at the next start."""
        self.command, self.newer = self.newer, ()

    # The network

    def block(self, *senders):
        """Drops packets from these addresses. Each call of block() must be undone by its own call of unblock()."""
        for sender in senders:
            self._blocked[sender] += 1
            if self._blocked[sender] == 1:
                self.shell(f"iptables -I INPUT -s {sender} -j DROP")

    def unblock(self, *senders):
        for sender in senders:
            self._blocked[sender] -= 1
            if not self._blocked[sender]:
                self.shell(f"iptables -D INPUT -s {sender} -j DROP")


def _remove_group(group):
    def is_gone():
        with contextlib.suppress(OSError):  # the group's processes may not have exited yet
            group.rmdir()
        return not group.exists()

    wait_for(is_gone, str(group))


@dataclass
class Deployment:
    """The machines of one cluster."""

    folder: Path
    machines: list[Machine]
    certificates: Path
    _relay: subprocess.Popen[bytes] | None = None

    @property
    def endpoints(self):
        return [machine.endpoint for machine in self.machines]

    @property
    def tls(self):
        pair = _key_pair(self.certificates, "client")
        return Tls(str(_ca_path(self.certificates)), str(pair.cert), str(pair.key))

    def add_machine(self):
        """Builds and returns a new machine, which does not belong to the cluster yet."""
        first, number = self.machines[0], len(self.machines)
        command = first.newer or first.command
        machine = _machine(self.folder, number, command, self.certificates, first.file_system)
        machine.build()
        return machine

    def start_relay(self):
        """Starts `kvstore grpc-proxy` at the clients' address, and returns its endpoint."""
        endpoint, ca_file = f"{CLIENT_ADDRESS}:2379", _ca_path(self.certificates)
        pair = _key_pair(self.certificates, "relay")
        command = [*KVSTORE, "grpc-proxy", "start", f"--listen-addr={endpoint}"]
        command += [f"--endpoints={','.join(f'https://{each}' for each in self.endpoints)}"]
        command += [f"--cert={pair.cert}", f"--key={pair.key}", f"--cacert={ca_file}"]
        command += [*pair.flags(), f"--trusted-ca-file={ca_file}"]
        with (self.folder / "relay.log").open("wb") as log:
            self._relay = subprocess.Popen(command, stdout=log, stderr=log, env=clean_environment())
        return endpoint

    def end(self):
        """Kills all processes, and removes the machines."""
        if self._relay is not None:
            self._relay.kill()
            self._relay.wait()
        for machine in self.machines:
            machine.remove()


def make_certificates(folder):
    """Issues certificates for all machines, the clients and the gRPC proxy. The clients and the proxy have the common
    name root, which is their user while authentication is enabled."""
    authority = Authority(folder, days=CERTIFICATE_DAYS)
    for number in range(MACHINES_MAX):
        name, address = _name_and_address(number)
        authority.issue(name, cn=name, hosts=(address, "127.0.0.1"))
    authority.issue("client", cn="root")
    authority.issue("relay", cn="root", hosts=(CLIENT_ADDRESS,))


def _ca_path(certificates):
    return certificates / "ca.pem"


def _key_pair(certificates, name):
    return KeyPair(certificates / f"{name}.pem", certificates / f"{name}.key", serial=0)


def deploy(folder, certificates, size, program, file_system):
    """Returns a Deployment whose machines are not built yet. `certificates` is the directory that make_certificates()
    has filled."""
    machines = [_machine(folder, number, program, certificates, file_system) for number in range(size)]
    for machine in machines:
        machine.join(machines, "new")
    return Deployment(folder, machines, certificates)


def _name_and_address(number):
    return f"m{number + 1}", address(number + 11)


def _machine(folder, number, program, certificates, file_system):
    name, address = _name_and_address(number)
    return Machine(name, address, folder, program, certificates, file_system)
