"""Boots Debian machines with systemd-nspawn, so that systemd is their PID 1.

A machine from booted() has only a loopback interface. The machines in a network() reach each other, but no outside
host. Needs root; `make verify-packages` runs these tests.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.system.containers.image import ROOT, project_wheel
from tests.system.debian import base_archive, host_suite
from tools.launcher.hosts import make_bridge, run_shell
from tools.launcher.programs import require_program
from tools.launcher.waiting import wait_for

PACKAGES = "systemd,systemd-sysv,dbus,python3,ca-certificates,curl,rsync,ssh"
BOOT_S = 120.0
NEW_NETWORK = 0x40000000  # CLONE_NEWNET
_libc = ctypes.CDLL(None, use_errno=True)


class Booted:
    """A running machine whose host name is `name`. If it has an `address`, it is attached to the network() that the
    calling thread has joined."""

    def __init__(self, root, name="alone", address=""):
        self.root, self.name, self.address = root, name, address
        command = [
            require_program("systemd-nspawn"),
            "--quiet",
            "--boot",
            f"--directory={root}",
            f"--machine={name}",
        ]
        command += ["--register=no", "--keep-unit", "--console=pipe"]
        command += ["--network-bridge=br0"] if address else ["--private-network"]
        self._container = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        self._init_pid = ""
        try:
            self._init_pid = str(wait_for(self._find_init_pid, "systemd to start", BOOT_S))
            self._wait_until_up()
        except BaseException:
            self.cut_power()
            raise

    @property
    def pid(self):
        """The ID of the machine's systemd on the test host."""
        return int(self._init_pid)

    @property
    def enter_network(self):
        """The command prefix that runs a program of the test host in the booted machine's network."""
        return ["nsenter", "-t", self._init_pid, "--net"]

    def _wait_until_up(self):
        if self.address:
            run_shell(
                f"ip address add {self.address}/16 dev host0; ip link set host0 up", enter=self.enter_network
            )
        # At first, systemctl may fail because D-Bus is not running yet.
        wait_for(
            lambda: self.run("sleep 0.5; systemctl is-system-running --wait").stdout,
            "systemd to respond",
            BOOT_S,
        )
        assert (failed := self.check_output("systemctl list-units --failed --plain --no-legend")) == "", (
            failed
        )

    def _find_init_pid(self):
        """Returns the PID of the machine's systemd as the test host sees it, or None. The child's name is checked,
        because systemd-nspawn first starts another, short-lived child."""
        if self._container.poll() is not None:
            raise AssertionError(f"systemd-nspawn exited: {self._container.communicate()[1]}")
        pid = self._container.pid
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a child may exit meanwhile
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    return child
        return None

    def run(self, script, timeout_s=120.0):
        command = ["nsenter", "-t", self._init_pid, "--all", "bash", "-ec", script]
        return subprocess.run(command, capture_output=True, text=True, timeout=timeout_s)

    def check_output(self, script, timeout_s=120.0):
        """Runs a script, asserts that it succeeds, and returns its output."""
        result = self.run(script, timeout_s)
        log = "" if result.returncode == 0 else self.run("journalctl --no-pager -n 30").stdout
        assert result.returncode == 0, f"{script}: {result.stdout}{result.stderr}{log}"
        return result.stdout

    def cut_power(self):
        """Kills the machine, unless it has already stopped."""
        if self._container.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(self._init_pid or self._container.pid), signal.SIGKILL)
        self._container.communicate(timeout=30)


def package(folder):
    """Returns the Debian package from `make deb` if dist/ has one, and otherwise builds an uncompiled one."""
    built = list((ROOT / "dist").glob("*.deb"))
    if not built:
        subprocess.run(
            [ROOT / "deploy" / "debian" / "build", project_wheel(folder), folder], check=True, timeout=900
        )
        built = list(folder.glob("*.deb"))
    return max(built, key=lambda path: path.stat().st_mtime)


@contextlib.contextmanager
def system():
    """Yields a root file system of this host's Debian release, for which package() builds. Removes it afterward."""
    with tempfile.TemporaryDirectory(prefix="kvm-") as name:
        run_shell(f"tar -C {name} -xf {base_archive(PACKAGES, host_suite())}")
        (Path(name) / "etc/hosts").write_text("127.0.0.1 localhost\n")
        yield Path(name)


@contextlib.contextmanager
def booted():
    with system() as root:
        machine = Booted(root)
        try:
            yield machine
        finally:
            machine.cut_power()


class Network:
    """Machines that share one base system. Each writes to its own overlay."""

    def __init__(self, system, folder, hosts):
        """`hosts` maps host names to addresses, and is written to the /etc/hosts of all machines."""
        self._system, self._folder = system, folder
        self.addresses = dict(hosts)
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in hosts.items())]
        (system / "etc/hosts").write_text("\n".join(lines) + "\n")
        self._machines = []

    def start(self, name):
        root, changes, work = (self._folder / f"{name}-{part}" for part in ("root", "changes", "work"))
        for directory in (root, changes, work):
            directory.mkdir()
        layers = f"lowerdir={self._system},upperdir={changes},workdir={work}"
        run_shell(f"mount -t overlay overlay -o {layers} {root}")
        (root / "etc/hostname").write_text(f"{name}\n")
        machine = Booted(root, name, self.addresses[name])
        self._machines.append(machine)
        return machine

    def restart(self, stopped):
        """Boots a machine again after cut_power(), with its files."""
        self._machines.append(Booted(stopped.root, stopped.name, stopped.address))
        return self._machines[-1]

    def end(self):
        for machine in self._machines:
            machine.cut_power()
        for root in self._folder.glob("*-root"):
            subprocess.run(["umount", "--lazy", str(root)], check=False, timeout=30)


@contextlib.contextmanager
def network(system, hosts):
    """Yields a Network. Inside the block, the calling thread and the programs that it starts are in that network, at
    CLIENT_ADDRESS (tools/launcher/hosts.py)."""
    original_namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    if _libc.unshare(NEW_NETWORK):
        raise OSError(ctypes.get_errno(), "creating a network namespace needs root")
    try:
        make_bridge()
        with tempfile.TemporaryDirectory(prefix="kvn-") as folder:
            machines = Network(system, Path(folder), hosts)
            try:
                yield machines
            finally:
                machines.end()
    finally:
        _libc.setns(original_namespace, NEW_NETWORK)
        os.close(original_namespace)
