"""A separate Docker engine for the tests, with all its files in one folder. Everything is removed at the end.

The engine does not change the packet filter (--iptables=false), and has no default bridge. So containers use the host's
network, or one that the test creates, and publish ports only on 127.0.0.1.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from tools.launcher.programs import require_program
from tools.launcher.waiting import wait_for

START_TIMEOUT_S = 60.0


class Engine:
    """A dockerd process. It runs with --live-restore, so containers keep running while it restarts."""

    def __init__(self, folder, enter=(), flags=()):
        """`enter` is a command prefix that runs dockerd in other namespaces. `flags` are additional flags for
        dockerd."""
        self._flags = flags
        self._enter = enter
        self.folder = folder
        self.url = f"unix://{folder}/d.sock"
        self._docker = require_program("docker")
        self._dockerd = require_program("dockerd")
        self._process = None
        self.environment = {**os.environ, "DOCKER_HOST": self.url, "DOCKER_CONFIG": str(folder / "config")}

    def start(self):
        """Starts the engine, and waits until it responds."""
        folder = self.folder
        command = [self._dockerd, "--iptables=false", "--ip6tables=false", "--bridge=none", "--live-restore"]
        command += [f"--data-root={folder}/root", f"--exec-root={folder}/exec", f"--pidfile={folder}/d.pid"]
        with (folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [*self._enter, *command, *self._flags, f"--host={self.url}"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        wait_for(self._is_responding, f"the engine to respond:\n{self.log_tail()}", START_TIMEOUT_S)

    def _is_responding(self):
        assert self._process.poll() is None, f"dockerd exited:\n{self.log_tail()}"
        command = [self._docker, "version", "--format", "{{.Server.Version}}"]
        return subprocess.run(command, env=self.environment, capture_output=True, timeout=30).returncode == 0

    def stop(self):
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)
            self._process.wait(60)
            self._process = None

    def docker(self, *words, timeout_s=60.0, folder=None):
        """Runs a docker command. Returns its output without surrounding whitespace; fails if the command fails."""
        result = self.run_docker(*words, timeout_s=timeout_s, folder=folder)
        assert result.returncode == 0, f"docker {' '.join(words)}: {result.stderr}{result.stdout[-2000:]}"
        return result.stdout.strip()

    def run_docker(self, *words, timeout_s=60.0, folder=None):
        """Runs a docker command, and returns its CompletedProcess even if it fails."""
        return subprocess.run(
            [self._docker, *words],
            env=self.environment,
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )

    def log_tail(self):
        path = self.folder / "log"
        return path.read_text(errors="replace")[-1500:] if path.exists() else ""

    def clear(self):
        """Removes all containers, networks and volumes."""
        if ids := self.docker("ps", "--all", "--quiet").split():
            self.docker("rm", "--force", "--volumes", *ids)
        self.docker("network", "prune", "--force")
        self.docker("volume", "prune", "--force")

    def end(self):
        try:
            if self._process is not None:
                self.clear()
        finally:
            try:
                self.stop()
            finally:
                self._unmount()

    def _unmount(self):
        """Unmounts the file systems that a killed engine has left below the folder."""
        lines = Path("/proc/self/mounts").read_text().splitlines()
        mount_points = [line.split()[1] for line in lines if line.split()[1].startswith(f"{self.folder}/")]
        for path in sorted(mount_points, reverse=True):
            subprocess.run(["umount", path], check=False, timeout=30)


def compose_command():
    """Returns the command of the Compose plugin or, if that is missing, of the standalone docker-compose."""
    docker = require_program("docker")
    if subprocess.run([docker, "compose", "version"], capture_output=True, env=os.environ).returncode == 0:
        return [docker, "compose"]
    return [require_program("docker-compose")]


@contextlib.contextmanager
def running_engine(enter=(), flags=()):
    folder = Path(tempfile.mkdtemp(prefix="kvd-"))  # short, because socket paths have a length limit
    engine = Engine(folder, enter, flags)
    try:
        engine.start()
        yield engine
    finally:
        engine.end()
        for _ in range(5):  # exiting containerd shims may still write to the directory
            shutil.rmtree(folder, ignore_errors=True)
            if not folder.exists():
                break
            time.sleep(0.2)
