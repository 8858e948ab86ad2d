"""The hosts of a walk, and the transcript of what happens to them. The caller must be in its own namespaces."""

import contextlib
import os
import shlex
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.compat.released.secure_cluster import Installation
from tools.launcher import hosts
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import wait_for

QUOTA_BYTES = 10_000_000
SITE, SITE_PORT = "shop.example", 8000
SLOW_LINK = "tbf rate 512kbit burst 32kb latency 50ms"
COMMAND_S = 90.0
"""The seconds after which a command counts as hung."""
VARIABLES = {
    "KVSTORE_QUOTA_BACKEND_BYTES": str(QUOTA_BYTES),
    "AWS_ACCESS_KEY_ID": "fake",
    "AWS_SECRET_ACCESS_KEY": "fake",
    "NO_PROXY": "*",
}

Result = subprocess.CompletedProcess[str]


class Transcript:
    """The walk as a list of shell commands, in a file that survives a crash of the walk."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.comment(
            "Every command runs in the directory of this file, with KVCTL_CONFIG=$HOSTNAME/kvctl.yaml."
        )
        self.add("export " + shlex.join(f"{name}={value}" for name, value in VARIABLES.items()))

    def add(self, line: str) -> None:
        with self.path.open("a") as file:
            print(line, file=file)

    def comment(self, text: str) -> None:
        self.add("\n".join(f"# {line}" for line in text.splitlines()))

    def shell(self, command: str) -> None:
        """Runs a command outside the hosts, and records it."""
        self.add(command)
        hosts.run_shell(command)


class Host(hosts.Host):
    """A host whose `kvctl up` uses the directory host1/, host2/ and so on."""

    def __init__(
        self, number: int, has_proxy: bool, installation: Installation, transcript: Transcript
    ) -> None:
        super().__init__(f"host{number}", hosts.address(number + 1))
        self.enter += ["unshare", "--uts", "sh", "-c", f'hostname {self.name} && exec "$@"', "sh"]
        self.has_proxy = has_proxy
        self.endpoint = f"https://{self.address}:2379"
        self.directory = installation.directory / self.name
        self.token_file = self.directory.with_suffix(".token")
        self.is_on = self.is_slow = False
        self._transcript = transcript
        self._context = self.directory / "kvctl.yaml"
        self._options = installation.options(KVCTL_CONFIG=str(self._context), **VARIABLES)
        self.up = self._service("up")
        self._announcer = self._service("announce")

    def kvctl(self, *words: str, timeout_s: float = COMMAND_S) -> Result:
        """Runs a command of the operator, and records it with the reason for a failure."""
        self._record(["kvctl", *words])
        result = self.query(*words, timeout_s=timeout_s)
        if result.returncode:
            self._transcript.comment(f"  exit status {result.returncode}: {reason(result)}")
        return result

    def query(self, *words: str, timeout_s: float = COMMAND_S) -> Result:
        """Runs kvctl for a check, which the transcript omits."""
        command = [*self.enter, "timeout", "--kill-after=5", str(timeout_s), *KVCTL, *words]
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, **self._options
        )

    def start(self) -> None:
        """Starts `kvctl up`. As in up.env, a token stays in place for all later starts."""
        flags = [f"--dir={self.name}", "--engine=none", "--listen=:80" if self.has_proxy else "--no-proxy"]
        flags.append(
            f"--join-file={self.token_file.name}" if self.token_file.exists() else f"--address={self.address}"
        )
        self._record(["kvctl", "up", *flags], " &")
        hosts.run_shell(f"ip link set {self.name} master br0")
        self.up.start(*flags)
        self.is_on = True

    def announce_site(self) -> None:
        """Starts the site's announcer on a host with a proxy, as its unit would, unless it is running."""
        if self.has_proxy and self._context.exists() and not self._announcer.is_running:
            flags = ["shop", f"--route={SITE}", f"--address={hosts.CLIENT_ADDRESS}:{SITE_PORT}"]
            flags += [f"--id={self.name}", "--take-over", "--check=none", "--interval=5s", "--ttl=10s"]
            self._record(["kvctl", "announce", *flags], " &")
            self._announcer.start(*flags)

    def stop(self) -> None:
        self._record(["systemctl", "stop", "kvstore-up"])
        self.is_on = False
        self._announcer.close()
        self.up.signal(signal.SIGTERM)
        self.up.wait_exit(COMMAND_S)

    def power_off(self) -> None:
        """Unplugs the host, so that no connection is closed, and kills its processes."""
        self._record(["poweroff", "--force", "--force"])
        self.is_on = False
        hosts.run_shell(f"ip link set {self.name} nomaster")
        wait_for(lambda: not self._kill_processes(), f"the processes of {self.name} to exit")
        self.up.close()
        self._announcer.close()

    def set_slow(self, is_slow: bool) -> None:
        """Limits the traffic toward this host, or lifts the limit."""
        if is_slow != self.is_slow:
            self.is_slow = is_slow
            device = f"dev {self.name} root"
            self._transcript.shell(
                f"tc qdisc add {device} {SLOW_LINK}" if is_slow else f"tc qdisc del {device}"
            )

    def _service(self, command: str) -> Process:
        log = self.directory.with_suffix(f".{command}.log")
        return Process(self.name, "", [*self.enter, *KVCTL, command], log, options=self._options)

    def _record(self, words: Sequence[str], suffix: str = "") -> None:
        self._transcript.add(f"ssh {self.name} {shlex.join(words)}{suffix}")

    def _kill_processes(self) -> bool:
        """Kills the processes in this host's network namespace, and returns whether there were any."""
        namespace, found = os.readlink(f"/proc/{self.pid}/ns/net"), False
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if pid != self.pid and os.readlink(f"/proc/{pid}/ns/net") == namespace:
                    os.kill(pid, signal.SIGKILL)
                    found = True
        return found


def reason(result: Result) -> str:
    """Returns the error message of a command, without its progress reports."""
    return " ".join(result.stderr.rpartition("Error: ")[2].split())
