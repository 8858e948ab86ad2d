"""The image runs a member or kvctl as an unprivileged user, and its health check reflects the member's health."""

import os
import signal

import pytest

from tests.system.containers.image import build_compiled
from tools.launcher.ports import free_ports
from tools.launcher.waiting import wait_for

HOST_NETWORK = "--network=host"
FAST_HEALTH_CHECK = ("--health-interval=1s", "--health-timeout=2s", "--health-retries=1")
# As in deploy/kubernetes, only /data is writable, and the process cannot gain privileges.
HARDENING_OPTIONS = ("--read-only", "--cap-drop=ALL", "--security-opt=no-new-privileges")


def health(engine, name):
    return engine.docker("inspect", "--format", "{{.State.Health.Status}}", name)


def test_member_in_a_container_is_healthy_and_keeps_its_data(clean_engine):
    client, peer = free_ports(2)
    url = f"http://127.0.0.1:{client}"
    options = [HOST_NETWORK, *HARDENING_OPTIONS, *FAST_HEALTH_CHECK, "--volume=data:/data"]
    options += [f"--env=KVSTORE_LISTEN_CLIENT_URLS={url}", f"--env=KVSTORE_HEALTH_URL={url}/livez"]
    flags = [f"--listen-peer-urls=http://127.0.0.1:{peer}"]
    clean_engine.docker("run", "--detach", "--name=first", *options, "kvstore", *flags)
    wait_for(lambda: health(clean_engine, "first") == "healthy", "the member to be healthy")
    exec_kvctl = ["exec", "first", "kvctl", f"--endpoints=127.0.0.1:{client}"]
    assert clean_engine.docker(*exec_kvctl, "put", "greeting", "hello") == "OK"
    assert (
        clean_engine.docker("exec", "first", "id")
        == "uid=2379(kvstore) gid=2379(kvstore) groups=2379(kvstore)"
    )
    clean_engine.docker("stop", "first")
    assert clean_engine.docker("inspect", "--format", "{{.State.ExitCode}}", "first") == "0"
    clean_engine.docker("run", "--detach", "--name=second", *options, "kvstore", *flags)
    wait_for(lambda: health(clean_engine, "second") == "healthy", "the second container to be healthy")
    exec_kvctl[1] = "second"
    assert clean_engine.docker(*exec_kvctl, "get", "greeting") == "greeting\nhello"
    os.kill(int(clean_engine.docker("inspect", "--format", "{{.State.Pid}}", "second")), signal.SIGSTOP)
    wait_for(lambda: health(clean_engine, "second") == "unhealthy", "the paused member to be unhealthy", 60.0)


def test_image_contains_kvctl_and_its_extras(clean_engine):
    assert clean_engine.docker("run", HOST_NETWORK, "kvstore", "kvctl", "version").startswith(
        "kvctl version: "
    )
    for words in ("announce docker", "route dns", "route template", "route xds"):
        assert "Usage" in clean_engine.docker(
            "run", HOST_NETWORK, "kvstore", "kvctl", *words.split(), "--help"
        )
    imports = "import acme, aiodocker, dns, envoy, hcl2, jinja2"
    clean_engine.docker("run", HOST_NETWORK, "kvstore", "python", "-c", imports)
    clean_engine.docker(
        "run", "--detach", "--name=other", "--health-interval=1s", HOST_NETWORK, "kvstore", "sleep", "60"
    )
    wait_for(lambda: health(clean_engine, "other") == "healthy", "a container without a member to be healthy")


def test_image_is_a_drop_in_replacement_for_the_etcd_image(clean_engine, tmp_path):
    """Uses the etcd command and health check that many applications' Compose files have."""
    client, peer = free_ports(2)
    url = f"http://127.0.0.1:{client}"
    flags = f"etcd -advertise-client-urls={url} -listen-client-urls {url} --data-dir /etcd"
    health_command = f"--health-cmd=etcdctl --endpoints={url} endpoint health"
    options = [HOST_NETWORK, "--detach", "--health-interval=1s", health_command]
    command = ["kvstore", *flags.split(), f"--listen-peer-urls=http://127.0.0.1:{peer}"]
    clean_engine.docker("run", *options, f"--volume={tmp_path}:/etcd", "--name=refused", *command)
    assert clean_engine.docker("wait", "refused") == "1"
    assert "`chown -R 2379`" in clean_engine.run_docker("logs", "refused").stderr
    clean_engine.docker("run", *options, f"--volume={tmp_path}:/etcd", "--user=0", "--name=etcd", *command)
    wait_for(lambda: health(clean_engine, "etcd") == "healthy", "etcdctl's health check to pass")


def test_any_user_can_enter_the_working_directory(clean_engine):
    assert (
        clean_engine.docker("run", HOST_NETWORK, "--user=1000", "kvstore", "ls", "-d", "/data/.") == "/data/."
    )


def test_image_contains_only_its_sources(clean_engine):
    listing = clean_engine.docker(
        "run", HOST_NETWORK, "kvstore", "sh", "-c", "ls -A /data /src /opt/kvstore 2>&1 || true"
    )
    assert "tests" not in listing
    assert "/src'" in listing  # in the error message of ls, because /src does not exist


@pytest.mark.deep
@pytest.mark.timeout(3000)
def test_without_a_wheel_the_image_is_built_compiled(clean_engine, tmp_path):
    build_compiled(clean_engine, tmp_path, "kvstore-compiled")
    version = clean_engine.docker("run", HOST_NETWORK, "kvstore-compiled", "--version")
    assert ", compiled)" in version
    client, peer = free_ports(2)
    flags = [f"--listen-client-urls=http://127.0.0.1:{client}", f"--listen-peer-urls=http://127.0.0.1:{peer}"]
    clean_engine.docker(
        "run", "--detach", "--name=compiled", HOST_NETWORK, *HARDENING_OPTIONS, "kvstore-compiled", *flags
    )
    exec_kvctl = ["exec", "compiled", "kvctl", f"--endpoints=127.0.0.1:{client}"]
    assert clean_engine.docker(*exec_kvctl, "put", "greeting", "hello") == "OK"
    assert clean_engine.docker(*exec_kvctl, "get", "greeting") == "greeting\nhello"
