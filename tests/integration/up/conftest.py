"""Managed hosts of `kvctl up` on 127.0.0.x, with plain HTTP and without Docker."""

import contextlib
import json

import pytest

from kvstore.up.files import HostFiles
from kvstore.up.status import query
from tests.integration.kvctl.up_host import READY, Host
from tools.launcher.waiting import wait_for


class ManagedHost(Host):
    def __init__(self, stack, folder, number):
        folder.mkdir()
        super().__init__(stack, folder)
        self.name, self.address, self.files = folder.name, f"127.0.0.{number}", HostFiles(self.directory)

    def launch(self, *flags, proxy=False, **variables):
        own = [f"--dir={self.directory}", "--engine=none", f"--name={self.name}", f"--address={self.address}"]
        own += [f"--client-port={self.client_port}", f"--peer-port={self.peer_port}"]
        own.append(f"--listen=127.0.0.1:{self.http_port}" if proxy else "--no-proxy")
        self.process = self.start("up", *own, *flags, **variables)
        return self

    def ready(self):
        self.process.wait_output(READY, 90)
        return self

    def wait(self, condition):
        return wait_for(condition, self.process.log_tail, 60)

    def run(self, *words):
        status, output, errors = self.kvctl(*words)
        assert status == 0, errors
        return output.decode()

    def token(self, *flags):
        return self.run("host", "token", *flags).strip()

    def voters(self):
        members = json.loads(self.kvctl("member", "list", "-wjson")[1] or "{}").get("members", ())
        return sorted(each["name"] for each in members if each.get("name") and not each.get("isLearner"))

    def problems(self):
        return " ".join(part["problem"] for part in query(self.directory)["parts"])


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield [ManagedHost(stack, tmp_path / f"h{number}", number) for number in range(1, 6)]
