"""deploy/compose.yaml, as it is: three members, two web servers, HAProxy in front of them."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.http import fetch
from tests.system.containers.image import ROOT
from tools.launcher.ports import free_ports
from tools.launcher.programs import require_program
from tools.launcher.waiting import wait_for

UP_S = 90.0


class Compose:
    def __init__(self, engine):
        self._command = [*_program(), "--project-name=kvtest", f"--file={ROOT / 'deploy' / 'compose.yaml'}"]
        self.web, self.client = free_ports(2)
        ports = {"WEB_PORT": str(self.web), "KVSTORE_PORT": str(self.client)}
        self._environment = {**engine.environment, **ports}

    def __call__(self, *words):
        done = subprocess.run(
            [*self._command, *words],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == 0, f"compose {' '.join(words)}: {done.stderr[-3000:]}"
        return done.stdout

    def request(self):
        """The answer of the next web server; "" where there was none."""
        return fetch(f"http://127.0.0.1:{self.web}/", timeout_s=5)[1].strip()

    def answering(self):
        return {self.request() for _ in range(6)}

    def services(self):
        return json.loads(self("exec", "-T", "n2", "kvctl", "services", "--write-out=json"))


def _program():
    """The plugin, or the program that was there before it."""
    docker = require_program("docker")
    if subprocess.run([docker, "compose", "version"], capture_output=True, env=os.environ).returncode == 0:
        return [docker, "compose"]
    return [require_program("docker-compose")]


@pytest.fixture
def compose(cleared):
    made = Compose(cleared)
    try:
        made("up", "--detach")
        yield made
    finally:
        made("down", "--volumes", "--timeout=3")


def test_compose_starts_and_serves_a_request(compose):
    both = {"hello from web1", "hello from web2"}
    wait_for(lambda: compose.answering() == both, "both web servers answer through HAProxy", UP_S)
    told = compose.services()
    assert sorted(one["state"] for one in told) == ["ready", "ready"]
    compose("kill", "web1")
    wait_for(lambda: compose.answering() == {"hello from web2"}, "the one that is left answers")
    compose("kill", "n1")
    assert compose.request() == "hello from web2"
    compose("start", "web1")
    wait_for(lambda: compose.answering() == both, "it is back, with one member less", UP_S)
    compose("stop", "--timeout=5", "web2")
    wait_for(lambda: compose.answering() == {"hello from web1"}, "one that is stopped is gone")


def test_haproxy_configuration_matches_the_example():
    def content(name):
        text = (Path(ROOT) / "deploy" / name).read_text()
        return text[text.index("global\n") :]

    assert content("compose-haproxy.cfg") == content("haproxy.cfg").replace("127.0.0.1:8080", "*:8080")
