"""Runs `kvctl up` on loopback, with plain HTTP and without Docker."""

import contextlib
import os
import re
import sys
import tempfile
import urllib.request
from pathlib import Path

import pytest

import kvstore
from kvstore.up.status import query
from tests.support.programs import run_kvctl
from tools.launcher.hosts import require_namespaces
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL, clean_environment, require_program
from tools.launcher.waiting import wait_for

READY = "all parts are ready"


class Host:
    def __init__(self, stack, folder):
        self._stack, self.folder, self.directory = stack, folder, folder / "up"
        self.client_port, self.peer_port, self.http_port, self.web_port = free_ports(4)
        self.variables = {"KVCTL_CONFIG": str(self.directory / "kvctl.yaml")}
        self._count, self._kvctl = 0, KVCTL

    def start(self, *words, **variables):
        self._count += 1
        log, options = self.folder / f"{self._count}.log", {"env": clean_environment() | variables}
        process = Process(words[0], "", [*self._kvctl, *words], log, options=options)
        self._stack.callback(process.close)
        process.start()
        return process

    def install_for_all_users(self):
        """Makes start() use a view of the packages that every user can read, even if the checkout is under /root."""
        require_namespaces()
        view = Path(self._stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
        view.chmod(0o755)
        roots = [str(Path(package.__file__).parents[1]) for package in (kvstore, pytest)]
        script = 'cd "$0"; mkdir 1 2; mount --bind "$1" 1; mount --bind "$2" 2; shift 2; PYTHONPATH=$0/1:$0/2 exec "$@"'
        python = os.path.realpath(sys.executable)
        self._kvctl = [
            "unshare",
            "--mount",
            "sh",
            "-ec",
            script,
            str(view),
            *roots,
            python,
            "-m",
            "kvstore.cli",
        ]

    def drop_capabilities(self):
        """Makes start() run programs as `docker run --cap-drop ALL` does."""
        self._kvctl = [require_program("setpriv"), "--bounding-set=-all", "--inh-caps=-all", *KVCTL]

    def up(self, *flags, **variables):
        base_flags = [f"--dir={self.directory}", "--engine=none", f"--listen=127.0.0.1:{self.http_port}"]
        base_flags += [f"--client-port={self.client_port}", f"--peer-port={self.peer_port}"]
        return self.start("up", *base_flags, *flags, **variables)

    def announce(self, *flags):
        command = [sys.executable, "-m", "kvstore.demo.webserver", "shop", str(self.web_port)]
        server = Process("server", "", command, self.folder / "server.log")
        self._stack.callback(server.close)
        server.start()
        base_flags = ["--route=shop.example", f"--address=:{self.web_port}", "--ttl=60s", "--grace=60s"]
        variables = {} if flags else self.variables
        self.start("announce", "shop", *base_flags, *flags, **variables)
        wait_for(self.is_served, "the site")

    def is_served(self):
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.http_port}/", headers={"Host": "shop.example"}
        )
        with (
            contextlib.suppress(OSError),
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                request, timeout=40
            ) as response,
        ):
            return response.read() == b"shop\n"
        return False

    def states(self):
        """Returns the state of each part, or {} if the supervisor does not run yet."""
        with contextlib.suppress(OSError):
            return {part["name"]: part["state"] for part in query(self.directory)["parts"]}
        return {}

    def kvctl(self, *words):
        return run_kvctl(words, variables=self.variables)


def pids(up):
    """Returns the latest process ID of each part."""
    return {
        name: int(pid) for name, pid in re.findall(r"started the (\w+), process (\d+)", "\n".join(up.lines))
    }
