"""`kvctl up` uses Podman while Docker is absent, and says so. All sockets and programs are temporary files."""

import os
from types import SimpleNamespace

import pytest

from kvstore.up import docker, podman
from kvstore.up.files import HostFiles
from kvstore.up.managed.state import HostState
from kvstore.up.plan import Launch
from kvstore.up.planner import Planner


@pytest.fixture(params=[0, 1000], ids=["rootful", "rootless"])
def host(request, tmp_path, monkeypatch):
    HostFiles(tmp_path).write_state(HostState("uid", "id", "web", "10.0.0.1"))
    (tmp_path / "podman").mkdir()
    (tmp_path / "bin").mkdir()
    rootful, rootless = tmp_path / "rootful.sock", tmp_path / "podman/podman.sock"
    monkeypatch.setattr(docker, "SOCKET", str(tmp_path / "docker.sock"))
    monkeypatch.setattr(podman, "ROOTFUL_SOCKET", str(rootful))
    monkeypatch.setattr(os, "geteuid", lambda: request.param)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    own_socket, other_socket = (rootless, rootful) if request.param else (rootful, rootless)
    other_socket.touch()
    launch = Launch(str(tmp_path))
    launch.engine, launch.awaited_path = f"unix://{docker.SOCKET}", docker.SOCKET
    return SimpleNamespace(socket=own_socket, launch=launch, planner=Planner(launch))


def test_podman_is_the_last_choice(host, tmp_path, monkeypatch):
    assert docker.find_engine("") == ""
    host.socket.touch()
    assert docker.find_engine("") == f"unix://{host.socket}"
    assert docker.find_engine("none") == ""
    (tmp_path / "docker.sock").touch()
    assert docker.find_engine("") == f"unix://{docker.SOCKET}"
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/given.sock")
    assert docker.find_engine("") == f"unix://{tmp_path}/given.sock"


def test_a_host_without_podman_gets_no_advice(host):
    assert "announcer" not in host.planner.changes() and host.planner.warnings == []


def test_following_the_advice_starts_the_announcer(host, tmp_path):
    (tmp_path / "bin/podman").touch(0o755)
    host.launch.is_first_start = True
    assert "announcer" not in host.planner.changes()
    (warning,) = host.planner.warnings
    assert "enable --now podman.socket" in warning and ("--user" in warning) == (os.geteuid() != 0)
    host.socket.touch()
    assert f"--engine=unix://{host.socket}" in host.planner.changes()["announcer"].command
    assert host.planner.warnings == []
    host.socket.unlink()
    assert host.planner.changes() == {}


def test_an_existing_host_is_told_and_still_uses_a_late_docker(host, tmp_path):
    host.socket.touch()
    assert "announcer" in host.planner.changes()
    assert "Podman's labeled containers are served" in host.planner.warnings[0]
    (tmp_path / "docker.sock").touch()
    assert f"--engine=unix://{docker.SOCKET}" in host.planner.changes()["announcer"].command
    assert "instead of Podman's" in host.planner.warnings[0]


def test_engine_none_ignores_podman(host):
    host.socket.touch()
    host.launch.engine = host.launch.awaited_path = ""
    assert "announcer" not in host.planner.changes() and host.planner.warnings == []
