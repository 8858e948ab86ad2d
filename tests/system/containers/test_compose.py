"""Runs deploy/compose.yaml unchanged: three members, and two web servers behind HAProxy."""

import json
import subprocess

import pytest

from tests.support.http import fetch
from tests.system.containers.engine import compose_command
from tests.system.containers.image import ROOT
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for

UP_S = 90.0


class Compose:
    def __init__(self, engine):
        self._command = [
            *compose_command(),
            "--project-name=kvtest",
            f"--file={ROOT / 'deploy' / 'compose.yaml'}",
        ]
        self.web, self.client = free_ports(2)
        ports = {"WEB_PORT": str(self.web), "KVSTORE_PORT": str(self.client)}
        self._environment = {**engine.environment, **ports}

    def __call__(self, *words):
        result = subprocess.run(
            [*self._command, *words],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert result.returncode == 0, f"compose {' '.join(words)}: {result.stderr[-3000:]}"
        return result.stdout

    def request(self):
        """Sends a request through HAProxy, and returns the response body, or "" if there is no response."""
        return fetch(f"http://127.0.0.1:{self.web}/", timeout_s=5)[1].strip()

    def distinct_responses(self):
        return {self.request() for _ in range(6)}

    def services(self):
        return json.loads(self("exec", "-T", "n2", "kvctl", "services", "--write-out=json"))


@pytest.fixture
def compose(clean_engine):
    project = Compose(clean_engine)
    try:
        project("up", "--detach")
        yield project
    finally:
        project("down", "--volumes", "--timeout=3")


def test_compose_starts_and_serves_a_request(compose):
    both = {"hello from web1", "hello from web2"}
    wait_for(
        lambda: compose.distinct_responses() == both, "both web servers to respond through HAProxy", UP_S
    )
    instances = compose.services()
    assert sorted(instance["state"] for instance in instances) == ["ready", "ready"]
    compose("kill", "web1")
    wait_for(lambda: compose.distinct_responses() == {"hello from web2"}, "only web2 to respond")
    compose("kill", "n1")
    assert compose.request() == "hello from web2"
    compose("start", "web1")
    wait_for(lambda: compose.distinct_responses() == both, "web1 to return while member n1 is down", UP_S)
    compose("stop", "--timeout=5", "web2")
    wait_for(
        lambda: compose.distinct_responses() == {"hello from web1"}, "the stopped web2 to get no requests"
    )


def test_haproxy_configuration_matches_the_example():
    def rules(name):
        text = (ROOT / "deploy" / name).read_text()
        return text[text.index("global\n") : text.index("# The pool.")]

    expected = rules("haproxy-sites.cfg").replace("127.0.0.1:8080", "*:8080")
    assert rules("compose-haproxy-sites.cfg") == expected
