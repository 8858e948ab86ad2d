"""The project of docs/tutorials/deploy.md, under a name of its own for each test."""

import contextlib
import itertools
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import yaml

from tests.system.containers.hosts import MOUNTS
from tests.system.containers.image import ROOT
from tests.system.releases.hosts import poll
from tools.code_blocks import blocks

TUTORIAL = (ROOT / "docs/tutorials/deploy.md").read_text()
(COMPOSE_FILE,) = [block.text for block in blocks(TUTORIAL) if block.label == "compose.yaml"]
_first_ports = itertools.count(21000, 100)


class Site:
    """A directory from which `machine` deploys to `hosts`. Changes of `model` apply to the next command."""

    def __init__(self, machine, hosts, name):
        self.machine, self.hosts, self.name, self.route = machine, hosts, name, f"{name}.example"
        self.folder, self.signals = machine.folder / name, machine.folder / name / "signals"
        self.signals.mkdir(parents=True)
        self.port = next(_first_ports)
        text = COMPOSE_FILE.replace("shop.example", self.route).replace(
            "20000-20019", f"{self.port}-{self.port + 19}"
        )
        self.model = yaml.safe_load(text) | {
            "name": name,
            "x-hosts": [f"root@{host.address}" for host in hosts],
        }
        if machine in hosts:
            del self.model["x-hosts"]
        self.services = self.model["services"]
        self.services["web"]["scale"] = 1
        self.save()

    def save(self):
        (self.folder / "compose.yaml").write_text(json.dumps(self.model))
        mounts = {name: {"volumes": [*MOUNTS, f"{self.signals}:/signals"]} for name in self.services}
        (self.folder / "compose.override.yaml").write_text(json.dumps({"services": mounts}))

    def without(self, *names):
        """Deletes services that a test does not need, because they take time."""
        for name in names:
            del self.services[name]
        if "migrate" in names:
            del self.services["web"]["depends_on"]
        return self

    def start(self, version, *flags):
        self.save()
        variables = {"VERSION": version} if version else {}
        return self.machine.start("kvctl", "deploy", *flags, folder=self.folder, **variables)

    def deploy(self, version, *flags, status=0):
        """Runs the command, checks its exit status, and returns its output."""
        return self.finish(self.start(version, *flags), status)

    def finish(self, process, status=0):
        result, output = process.wait_exit(240), process.log_tail(1 << 20)
        print(output)
        assert result == status and "Traceback" not in output and "\x1b" not in output, output
        return output

    def compose(self, version, words):
        """Runs Compose itself on the only host."""
        self.save()
        self.machine.run(
            f"VERSION={version} ADDRESS={self.hosts[0].address} docker compose {words}", self.folder
        )

    def get(self, path="", host=None):
        url = f"http://{(host or self.hosts[0]).address}/{path}"
        return self.machine.attempt(f"curl -s --noproxy '*' -m 20 -H 'Host: {self.route}' {url}")[1]

    def wait_served(self, text, host=None):
        poll(lambda: self.get(host=host) == text, lambda: f"{text} instead of {self.get(host=host)}", 60)

    def assert_runs(self, *containers, hosts=None):
        for host in hosts or self.hosts:
            assert host.containers(self.name) == sorted(containers), host.name

    def migrations(self):
        path = self.signals / "migrations"
        return path.read_text().splitlines() if path.exists() else []

    @contextlib.contextmanager
    def visited(self, *versions, hosts=None):
        """Checks that the visitors during the block get exactly these versions, and no failure."""
        addresses = [host.address for host in hosts or self.hosts]
        command = [sys.executable, "-IS", Path(__file__).with_name("visitors.py"), self.route, *addresses]
        with subprocess.Popen(
            [*self.machine.enter, *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as visitors:
            try:
                yield
            finally:
                results = Counter(visitors.communicate()[0].split())
        print("visitors:", dict(results))
        assert results.keys() == set(versions), results
