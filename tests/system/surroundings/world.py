"""Three hosts with one member each, and an application host for all programs that use the store. The members are
reached by DNS name, with TLS and authentication enabled."""

import contextlib
import os
import signal
from dataclasses import dataclass

from kvstore.client.sync import Client
from tests.system.chaos.processes import build_clock_library, set_clock
from tools.launcher.certificates import Authority
from tools.launcher.cluster import member_flags
from tools.launcher.hosts import Host, address, make_bridge, run_shell
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL, KVSTORE, clean_environment

USER, PASSWORD = "app", "old"
APP = 10
"""The number of the application host, on which the programs under test run."""
SNAPSHOT_MB = 48
"""The megabytes of filler data in the store, which make a snapshot larger than the network buffers."""
NAMES = [f"store-{number}.test" for number in (1, 2, 3)]
ENDPOINTS = ",".join(f"https://{name}:2379" for name in NAMES)


@dataclass(eq=False)
class Program(Process):
    """A process on one of the machines."""

    def signal_all(self, number):
        """Sends a signal to the process and its children."""
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)


class World:
    """The hosts and their processes. `hosts` and `members` are keyed by host number. The first members are on hosts 2
    to 4, and their replacements get numbers above APP."""

    def __init__(self, folder):
        self.folder = folder
        self.hosts = {}
        self.members = {}
        self.named = dict(zip(NAMES, (2, 3, 4)))
        """The number of the host to which each DNS name resolves."""
        self.programs = []
        self.clocks = build_clock_library(folder)
        make_bridge()
        run_shell(f"touch {folder}/hosts && mount --bind {folder}/hosts /etc/hosts")
        self.write_names()
        self.renew_certificates()
        for number in (2, 3, 4, APP):
            self.add_host(number)

    # Names and certificates

    def write_names(self):
        lines = ["127.0.0.1 localhost", *(f"{address(number)} {name}" for name, number in self.named.items())]
        (self.folder / "hosts").write_text("\n".join(lines) + "\n")

    def renew_certificates(self):
        """Issues certificates from a new CA, and overwrites the previous files."""
        authority = Authority(self.folder / "new")
        hosts = ["localhost", "127.0.0.1", *NAMES, *(address(number) for number in range(2, 40))]
        authority.issue("member", hosts=hosts)
        authority.issue("app", hosts=["app"])
        for path in authority.folder.iterdir():
            path.rename(self.folder / path.name)

    # Machines and processes

    def add_host(self, number):
        self.hosts[number] = Host(f"m{number}", address(number))

    @property
    def app(self):
        return self.hosts[APP]

    def member(self, number, cluster, *extra_flags):
        """Starts a member on a host, with its data on a small dedicated tmpfs."""
        name, ip = f"n{number}", address(number)
        disk = self.folder / name
        disk.mkdir()
        run_shell(f"mount -t tmpfs -o size=600m none {disk}")
        flags = member_flags(name, disk / "data", f"https://{ip}:2379", f"http://{ip}:2380", cluster)
        flags.append(f"--listen-client-urls=https://{ip}:2379,http://{ip}:2378")
        files = ("cert-file", "member.pem"), ("key-file", "member.key"), ("trusted-ca-file", "ca.pem")
        flags += [f"--{flag}={self.folder / file}" for flag, file in files]
        flags += ["--client-cert-auth", "--bcrypt-cost=4", *extra_flags]
        command = [*self.hosts[number].enter, *KVSTORE, *flags]
        log = self.folder / f"{name}.log"
        options = self._options(name)
        self.members[number] = Program(name, f"{ip}:2378", command, log, options=options)
        self.members[number].start()

    def run(self, name, *command):
        """Starts a program on the application host, as a user of the store."""
        environment = {
            "KVCTL_ENDPOINTS": ENDPOINTS,
            "KVCTL_CACERT": str(self.folder / "ca.pem"),
            "KVCTL_CERT": str(self.folder / "app.pem"),
            "KVCTL_KEY": str(self.folder / "app.key"),
            "KVCTL_USER": f"{USER}:{PASSWORD}",
        }
        log, options = self.folder / f"{name}.log", self._options(name, environment)
        program = Program(name, "", [*self.app.enter, *command], log, options=options)
        self.programs.append(program)
        program.start()
        return program

    def kvctl(self, name, *words):
        return self.run(name, *KVCTL, *words)

    def _options(self, name, environment=None):
        """Returns the arguments for Popen: variables, a clock for set_clocks(), and a process group for
        signal_all()."""
        variables = {**clean_environment(), "PYTHONUNBUFFERED": "1", **(environment or {})}
        if self.clocks is not None:
            clock = self.folder / f"{name}.clock"
            clock.write_bytes(bytes(8))
            variables |= {"LD_PRELOAD": str(self.clocks), "CLOCK_FILE": str(clock)}
        return {"env": variables, "start_new_session": True}

    def set_clocks(self, offset_s):
        """Sets the clock offset of all processes."""
        for path in self.folder.glob("*.clock"):
            set_clock(path, offset_s)

    # Administration, over plain HTTP and from outside the application host

    def client(self):
        return Client([f"http://{name}:2378" for name in NAMES], user="root", password="root", timeout_s=20.0)

    @contextlib.contextmanager
    def running(self):
        cluster = ",".join(f"n{number}=http://{address(number)}:2380" for number in (2, 3, 4))
        for number in (2, 3, 4):
            self.member(number, cluster)
        try:
            with Client(
                [f"http://{member.endpoint}" for member in self.members.values()], timeout_s=30.0
            ) as client:
                client.put("probe", "0")
                for number in range(SNAPSHOT_MB):
                    client.put(f"filler/{number}", os.urandom(1_000_000))
                client.role_add("root")
                for name, password in (("root", "root"), (USER, PASSWORD)):
                    client.user_add(name, password)
                    client.user_grant_role(name, "root")
                client.auth_enable()
            yield self
        finally:
            for program in (*self.programs, *self.members.values()):
                program.signal_all(signal.SIGKILL)
                program.wait_exit()
            for host in self.hosts.values():
                host.remove()
            run_shell("umount " + " ".join(str(data.parent) for data in self.folder.glob("n*/data")))
