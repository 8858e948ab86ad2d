"""Runs deploy/compose.yaml with the README's command: three members, and two web servers behind HAProxy."""

import contextlib
import json
import re
import shlex
import subprocess

import pytest

from tests.system.containers.engine import compose_command
from tests.system.containers.image import BUILD_BASE, ROOT, build_bases, build_from_text, copy_with_wheels
from tests.system.containers.up_hosts import Host
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

BUILD_S, UP_S = 600.0, 90.0
(UP,) = re.findall(r"`docker compose (-f deploy/compose.yaml up .*?)`", (ROOT / "README.md").read_text())
OFFLINE_BASE = f"FROM {BUILD_BASE}\nENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/src/wheels\n"


class Compose:
    """The example on a host that has neither an image named kvstore nor a route to a registry."""

    def __init__(self, stack, folder):
        self._host, self._tree = Host(stack, folder, 1), folder / "kvstore"
        self._host.start_engine()
        build_bases(self._host.engine)
        build_from_text(self._host.engine, BUILD_BASE, OFFLINE_BASE)
        copy_with_wheels(self._tree)
        engine = [
            f"{name}={self._host.engine.environment[name]}" for name in ("DOCKER_HOST", "DOCKER_CONFIG")
        ]
        self._command = ["env", f"--chdir={self._tree}", *engine, *compose_command()]
        self.up = self._host.start("compose", *self._command, *shlex.split(UP))

    def __call__(self, *words):
        result = self._run(*self._command, "--file=deploy/compose.yaml", *words)
        assert result.returncode == 0, f"compose {' '.join(words)}: {result.stderr[-3000:]}"
        return result.stdout

    def request(self):
        """Sends a request through HAProxy, and returns the response body, or "" if there is no response."""
        assert self.up.is_running, self.up.log_tail()
        return self._run(
            "curl", "-s", "--max-time", "5", "--noproxy", "*", "http://127.0.0.1:8080/"
        ).stdout.strip()

    def distinct_responses(self):
        return {self.request() for _ in range(6)}

    def services(self):
        return json.loads(self("exec", "-T", "n2", "kvctl", "services", "--write-out=json"))

    def _run(self, *command):
        return subprocess.run(
            [*self._host.enter, *command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )


@pytest.fixture
def compose(tmp_path):
    require_root("start a Docker engine")
    with contextlib.ExitStack() as stack:
        example = Compose(stack, tmp_path)
        example.up.wait_output("Attaching to", BUILD_S)
        yield example


def test_compose_starts_and_serves_a_request(compose):
    assert [line for line in compose.up.lines if re.search(r"\bpulling\b", line, re.IGNORECASE)] == []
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
