"""The programs that tests run."""

import argparse
import contextlib
import io
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import pytest

from tests.support.waiting import LIMIT_S, wait_for
from tools.cluster import server_program
from tools.programs import Program, ProgramFailed, Programs, free_ports

__all__ = ["Program", "ProgramFailed", "Programs", "free_ports"]

KVSTORE = (sys.executable, "-m", "kvstore")
KVCTL = (sys.executable, "-m", "kvstore.cli.main")


def command_line(description):
    """An argument parser for the module that is run, which shows its docstring as it stands."""
    return argparse.ArgumentParser(
        prog=f"python -m {sys.modules['__main__'].__spec__.name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )


def need(program):
    """Returns the path of a program. Without it the test is skipped, or fails if CI is set."""
    path = shutil.which(program)
    if path is None:
        if os.environ.get("CI"):
            pytest.fail(f"{program} is not installed, and CI is set", pytrace=False)
        pytest.skip(f"{program} is not installed")
    return path


def program_path(name):
    """Returns the path of kvstore, kvctl, or of etcd, etcdctl or etcdutl of the release that tests compare with. Any
    other name is that of an installed program, or its path."""
    if name in ("etcdctl", "etcdutl"):
        return need(str(Path(server_program("etcd")).with_name(name)))
    return need(str(Path(sys.executable).with_name(name)) if name == "kvctl" else server_program(name))


def port_of(address):
    """address: a URL, or host and port."""
    return int(address.rpartition(":")[2])


def clean_environment():
    """The environment without what would configure the programs under test."""
    prefixes = ("ETCD_", "ETCDCTL_", "KVSTORE_", "KVCTL_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    return kept | {"KVCTL_CONFIG": os.devnull}


def member_flags(name, data_dir, client_url, peer_url, cluster):
    """What kvstore and etcd have to know at their first start. cluster: the value of --initial-cluster."""
    return [
        *("--name", name, "--data-dir", str(data_dir)),
        *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
        *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
        *("--initial-cluster", cluster),
    ]


def run_kvctl(words, stdin=b"", variables=None):
    """Exit status, stdout, stderr. In this process: starting a Python for each command would take most of the time."""
    from kvstore.cli.start import main as kvctl

    given, out = (io.TextIOWrapper(io.BytesIO(data)) for data in (stdin, b""))
    err = io.TextIOWrapper(io.BytesIO(), errors="backslashreplace")  # as Python makes it
    with (
        mock.patch.object(sys, "stdin", given),
        mock.patch.object(sys, "argv", ["kvctl", *words]),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
        mock.patch.dict(os.environ, {**clean_environment(), **(variables or {})}, clear=True),
    ):
        status = kvctl()
        out.flush()
        err.flush()
    return status, out.buffer.getvalue(), err.buffer.getvalue()


@dataclass(eq=False)
class Process:
    """A program that may be started again and again. endpoint: host and port at which it listens. log_path: its output.
    options: further ones of Popen. For tests without an event loop; others have Program."""

    name: str
    endpoint: str
    command: Sequence[str]
    log_path: Path
    process: subprocess.Popen[bytes] | None = None
    options: Mapping[str, object] = field(default_factory=dict)

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self, *more):
        """more: flags for this time only."""
        assert not self.is_running, f"{self.name} runs already"
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.command, *more],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                **{"env": clean_environment(), **self.options},
            )

    def signal(self, number):
        assert self.process is not None, f"{self.name} has not been started"
        self.process.send_signal(number)

    def wait_exit(self, timeout_s=20.0):
        """Returns the exit status: negative if a signal ended it."""
        assert self.process is not None, f"{self.name} has not been started"
        return self.process.wait(timeout_s)

    def stop(self):
        """SIGTERM. Returns the exit status."""
        self.signal(signal.SIGTERM)
        return self.wait_exit()

    def kill(self):
        """SIGKILL."""
        self.signal(signal.SIGKILL)
        self.wait_exit()

    def pause(self):
        """SIGSTOP. Returns when the process has stopped."""
        self.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WNOWAIT)

    def resume(self):
        self.signal(signal.SIGCONT)

    def restore(self):
        """Lets it run again, whatever was done to it."""
        if self.is_running:
            self.resume()
        else:
            self.start()

    def end(self):
        """Ends it, whatever was done to it."""
        if self.is_running:
            self.kill()

    def log_tail(self, length=4000):
        return self.log_path.read_text(errors="replace")[-length:] if self.log_path.exists() else ""

    def wait_said(self, text, timeout_s=LIMIT_S):
        """Waits until its output contains the text."""

        def said():
            return text in self.log_path.read_text(errors="replace")

        wait_for(lambda: said() or not self.is_running, lambda: f"{text!r}:\n{self.log_tail()}", timeout_s)
        assert said(), f"{self.name} has ended:\n{self.log_tail()}"
