"""kvctl up on loopback, with plain HTTP and without Docker. tests/system covers HTTPS, Docker, systemd and growth.

The "parts" of `kvctl up` are the child processes that it supervises: the member, the announcer and the proxy."""

import asyncio
import contextlib
import os
import random
import re
import shutil
import signal
import socket
import ssl
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from kvstore.catalog.instance import ROOT
from kvstore.certs.names import CertsError
from kvstore.certs.settings import Ports
from kvstore.shared import context_file
from kvstore.up.confinement import USER_ID
from kvstore.up.directory import HostDirectory
from kvstore.up.status import query
from kvstore.up.unmanaged.certificates import Certificates
from tests.integration.kvctl.up_host import READY, Host, pids
from tests.support.fixtures.docker import document, healthcheck
from tests.support.fixtures.docker_engine import ChangingEngine
from tests.support.programs import run_kvctl
from tests.support.routing.instances import name_responder
from tools.launcher.certificates import Authority, client_context
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL, clean_environment, require_root
from tools.launcher.routing import http_server
from tools.launcher.waiting import until, wait_for


@pytest.fixture
def host(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Host(stack, tmp_path)


def is_alive(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


def wait_for_failure(up):
    """Waits for `kvctl up` to fail, checks that it left no process and no traceback, and returns its output."""
    assert up.wait_exit() == 1
    assert not any(map(is_alive, pids(up).values())) and "Traceback" not in up.log_tail(10**6)
    return "\n".join(up.lines)


def test_the_first_start_creates_a_secure_store_and_stops_in_order(host):
    # the container image sets this variable
    insecure_default = {"KVSTORE_DEFAULT_LISTEN_CLIENT_URLS": f"http://127.0.0.1:{host.web_port}"}
    up = host.up(**insecure_default, **host.variables)  # KVCTL_CONFIG names the file that it will create.
    up.wait_output(READY)
    assert b"Status: true" in host.kvctl("auth", "status")[1]
    for user in ("announcer", "proxy"):
        assert (
            b"permission"
            in host.kvctl(f"--certs-dir={host.directory}/certs/clients/{user}", "put", "a", "b")[2]
        )
    anonymous_flags = [
        f"--endpoints=https://127.0.0.1:{host.client_port}",
        f"--cacert={host.directory}/certs/ca.crt",
    ]
    assert run_kvctl([*anonymous_flags, "--command-timeout=200ms", "get", "a"])[0] == 1
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", host.web_port))
    certs = f"--dir={host.directory}/certs"
    for words in ("create-client shop", "revoke shop", "status"):  # The last two connect with the context.
        status, _, errors = host.kvctl("certs", *words.split(), certs)
        assert status == 0, errors
    os.kill(pids(up)["proxy"], signal.SIGSTOP)
    up.signal(signal.SIGTERM)
    wait_for(lambda: (host.directory / "up.lock").read_text() == "stopping\n", up.log_tail)
    for _ in range(5):
        assert host.kvctl("put", "a", "b")[0] == 0, "the member must outlast the proxy"
    os.kill(pids(up)["proxy"], signal.SIGCONT)
    assert up.wait_exit() == 0
    stopped = re.findall(r"the (\w+) has stopped", "\n".join(up.lines))
    assert sorted(stopped[:2]) == ["agent", "proxy"] and stopped[2:] == ["member"]


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--address=127.0.0.1"]])
def test_the_first_start_prints_what_it_serves_and_hides_no_warning_or_later_event(host, flags):
    up = host.up(*flags, KVSTORE_MISSPELLED="1")
    up.wait_output(f"kvctl status --dir {host.directory}", 60)
    text = "\n".join(up.lines)
    assert len(up.lines) < 25 and "raft" not in text and "cannot read" not in text, text
    assert re.search(r"\twarn\t.*KVSTORE_MISSPELLED", text)
    assert re.search(
        rf"HTTP: +127.0.0.1:{host.http_port}\n.*Store: +https://127.0.0.1:{host.client_port}\n", text
    )
    assert "auth: applied a change" not in text
    assert host.kvctl("role", "add", "reader")[0] == 0
    up.wait_output("auth: applied a change")


@pytest.mark.slow
def test_a_log_level_shows_the_full_log_of_the_first_start(host):
    host.up(KVSTORE_LOG_LEVEL="info").wait_output("raft: role changed", 60)


@pytest.mark.slow
def test_no_restart_repeats_force_new_cluster(host):
    def start(**variables):
        up = host.up(**variables)
        up.wait_output(READY, 60)
        return up

    def member_count():
        return len(host.kvctl("member", "list")[1].splitlines())

    up = start(KVSTORE_FORCE_NEW_CLUSTER="true")
    assert host.kvctl("member", "add", "second", "--learner", "--peer-urls=https://127.0.0.1:1")[0] == 0
    os.kill(pids(up)["member"], signal.SIGKILL)
    wait_for(lambda: sum(READY in line for line in up.lines) == 2, up.log_tail)
    assert member_count() == 2
    # Docker restarts a container with the same variables. Only a start without the variable rearms it.
    for value, expected in (("true", 2), ("false", 2), ("true", 1)):
        assert up.stop() == 0
        up = start(KVSTORE_FORCE_NEW_CLUSTER=value)
        assert member_count() == expected


@pytest.mark.slow
def test_a_crashed_part_is_restarted_without_affecting_the_others(host):
    up = host.up(f"--engine=unix://{host.folder}/absent.sock")
    states = {"member": "ready", "announcer": "failing", "proxy": "ready"}
    wait_for(lambda: host.states() == states, up.log_tail, 60)
    assert query(host.directory)["status"] == "unhealthy"
    host.announce()
    rng, names = random.Random(1), ["member", "announcer", "proxy"]
    for name in [*names, *rng.choices(names, k=4)]:
        before = pids(up)
        os.kill(before[name], signal.SIGKILL)
        wait_for(lambda name=name, before=before: not is_alive(before[name]), "the part exits")
        assert host.is_served()  # While the proxy restarts, the request waits on the supervisor's socket.
        wait_for(lambda before=before: pids(up) != before and host.states() == states, up.log_tail)
        assert {part for part, pid in pids(up).items() if pid != before[part]} == {name}
        wait_for(host.is_served, "the site")
    assert "the member was killed by signal 9; restarting it in 0.2 s" in "\n".join(up.lines)
    up.kill()
    wait_for(lambda: not any(map(is_alive, pids(up).values())), "no part outlives the supervisor")


@pytest.mark.slow
def test_a_hung_proxy_is_reported_and_replaced_while_new_requests_wait(host):
    up = host.up()
    up.wait_output(READY, 60)
    host.announce()
    os.kill(pids(up)["proxy"], signal.SIGSTOP)
    address = re.search(rb"NOTIFY_SOCKET=@(\w+)", Path(f"/proc/{pids(up)['member']}/environ").read_bytes())[1]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as stranger:
        stranger.sendto(b"STATUS=not from a part", b"\0" + address)
    assert "not from a part" not in str(query(host.directory))
    wait_for(lambda: host.states()["proxy"] == "stalled", up.log_tail)
    assert query(host.directory)["status"] == "unhealthy"
    assert host.is_served()
    wait_for(lambda: query(host.directory)["status"] == "ready", up.log_tail)


@pytest.mark.slow
def test_the_proxy_is_unprivileged_but_follows_files_that_only_root_can_use(host):
    host.install_for_all_users()
    authority, [https_port], access_log = Authority(host.folder), free_ports(1), host.folder / "access.log"
    pair = authority.issue("old", hosts=["old.example"])
    flags = [f"--tls-cert={pair.cert}", f"--tls-key={pair.key}", f"--listen-https=127.0.0.1:{https_port}"]
    up = host.up(*flags, "--", "--access-log", str(access_log), AWS_SECRET_ACCESS_KEY="fake")
    up.wait_output(READY, 60)
    assert query(host.directory)["warnings"] == []
    proxy = Path(f"/proc/{pids(up)['proxy']}")
    status = {name: values for name, *values in map(str.split, (proxy / "status").read_text().splitlines())}
    assert {*status["Uid:"], *status["Gid:"], *status["Groups:"]} == {str(USER_ID)}
    assert int(status["CapPrm:"][0], 16) == 0 and status["NoNewPrivs:"] == ["1"]
    assert b"AWS_" not in (proxy / "environ").read_bytes()
    state_directory = re.findall("--state-dir=([^\0]+)", (proxy / "cmdline").read_text())[-1]
    host.directory.chmod(0o755)  # as Docker creates it

    def can_read(path):
        command = ["test", "-r", f"{state_directory}/../{path}"]
        return subprocess.run(command, user=USER_ID, group=USER_ID, extra_groups=[]).returncode == 0

    private = (
        "certs/ca.key",
        "certs/clients/root/client.key",
        "certs/members/local/member.key",
        "member.etcd",
    )
    assert all((host.directory / path).exists() and not can_read(path) for path in private) and can_read(
        "proxy"
    )

    def has_certificate(name):
        with contextlib.suppress(ssl.SSLError), socket.create_connection(("127.0.0.1", https_port)) as plain:
            client_context(authority.cert).wrap_socket(plain, server_hostname=name).close()
            return True

    wait_for(lambda: has_certificate("old.example"), up.log_tail)
    renewed = authority.issue("new", hosts=["new.example"])
    os.replace(renewed.cert, pair.cert)
    os.replace(renewed.key, pair.key)
    wait_for(lambda: has_certificate("new.example"), up.log_tail)
    access_log.unlink()  # as logrotate does
    host.is_served()
    wait_for(lambda: access_log.exists() and "shop.example" in access_log.read_text(), up.log_tail)
    assert "/proc/" not in up.log_tail(10**6)


@pytest.mark.slow
@pytest.mark.root
def test_a_host_starts_after_it_has_lost_the_capabilities_to_confine_its_proxy(host):
    require_root("give a directory to another user")
    host.directory.mkdir()
    (state := host.directory / "proxy").mkdir(0o700)
    os.chown(state, USER_ID, USER_ID)
    host.drop_capabilities()
    secure = f"--listen-https=127.0.0.1:{free_ports(1)[0]}"
    assert "contains the secret" in wait_for_failure(host.up("--endpoints=127.0.0.1:1", secure))
    up = host.up()
    up.wait_output(READY, 60)
    assert f"chown -R 0 {state}" in query(host.directory)["warnings"][-1]


@pytest.mark.deep
async def test_containers_are_served_after_a_restart_with_a_member_that_cannot_start(host):
    """A restart invalidates the saved instance of a container with host networking, as a reboot does for all."""
    engine = ChangingEngine()
    async with http_server(engine.handle) as engine_address, http_server(name_responder("shop\n")) as address:
        port = address.rpartition(":")[2]
        container = document("shop", mode="host", networks={}, exposed={f"{port}/tcp": {}}, ports={})
        container["Config"]["Labels"] = {"kvstore.route": "shop.example"}
        engine.start(container)
        up = host.up(f"--engine=tcp://{engine_address}")
        saved_state = host.directory / "proxy/directory.json"
        await until(
            lambda: saved_state.exists() and '"shop.example":' in saved_state.read_text(), up.log_tail, 60
        )
        assert await asyncio.to_thread(up.stop) == 0 and "telling this host's proxy" not in up.log_tail(10**6)
        with socket.create_server(("127.0.0.1", host.peer_port)):
            up = host.up(f"--engine=tcp://{engine_address}")
            await until(lambda: asyncio.to_thread(host.is_served), up.log_tail, 60)
        await asyncio.to_thread(up.wait_output, READY, 60)
        assert await asyncio.to_thread(host.is_served)
        assert await asyncio.to_thread(up.stop) == 0 and "Traceback" not in up.log_tail(10**6)


@pytest.mark.deep
async def test_the_announcer_follows_the_hold_time_of_each_run(host):
    """The application listens at 34 s, and the next probe is due at 40 s. Only a long --hold covers that wait."""
    engine = ChangingEngine()

    async def state_contains(text):
        return text.encode() in (await asyncio.to_thread(host.kvctl, "get", "--prefix", ROOT))[1]

    async with http_server(engine.handle) as engine_address:
        for name, flags, waits in (("first", ["--", "--hold=5m"], True), ("second", [], False)):
            up, (port,) = host.up(f"--engine=tcp://{engine_address}", *flags), free_ports(1)
            await asyncio.to_thread(up.wait_output, READY, 60)
            check, exposed = healthcheck(interval_s=10), {f"{port}/tcp": {}}
            container = document(name, mode="host", networks={}, exposed=exposed, ports={}, healthcheck=check)
            container["Config"]["Labels"] = {"kvstore.route": "shop.example"}
            engine.start(container)
            container["State"]["StartedAt"] = (engine.now - timedelta(seconds=34)).isoformat()
            failed_at = engine.now - timedelta(seconds=4)
            result = {"Start": failed_at.isoformat(), "End": failed_at.isoformat(), "ExitCode": 1}
            container["State"]["Health"]["Log"] = [result]
            await until(lambda port=port: state_contains(f":{port}"), up.log_tail, 60)
            async with http_server(name_responder("shop\n"), port):
                await until(lambda: asyncio.to_thread(host.is_served), up.log_tail, 60)
            # The probe never runs, so a wait lasts for the interval and for the 3 s that a result may take.
            assert (engine.now - failed_at > timedelta(seconds=12.5)) == waits
            engine.remove(name)
            assert await asyncio.to_thread(up.stop) == 0


@pytest.mark.deep
def test_the_proxy_serves_its_saved_sites_if_the_member_cannot_start(host):
    up = host.up()
    up.wait_output(READY)
    host.announce()
    assert "another `kvctl up` is using" in wait_for_failure(host.up())
    saved_state = host.directory / "proxy/directory.json"
    wait_for(
        lambda: saved_state.exists() and "shop.example" in saved_state.read_text(), "the proxy saves the site"
    )
    assert up.stop() == 0
    assert "has a member, which would not run" in wait_for_failure(host.up("--endpoints=127.0.0.1:1"))
    with socket.create_server(("127.0.0.1", host.peer_port)):
        up = host.up()
        wait_for(host.is_served, up.log_tail)
        assert (host.directory / "up.lock").read_text().startswith("waiting for: member")
    up.wait_output(READY, 40)
    assert "setup" not in pids(up)


@pytest.mark.deep
def test_a_failed_first_start_gives_the_reason_and_can_be_repeated(host):
    with socket.create_server(("127.0.0.1", host.client_port)):
        assert f"cannot listen on port {host.client_port}: Address already in use" in wait_for_failure(
            host.up()
        )
    assert "much" in wait_for_failure(host.up(KVSTORE_QUOTA_BACKEND_BYTES="much"))
    with socket.create_server(("127.0.0.1", host.http_port)):
        assert "cannot listen on 127.0.0.1" in wait_for_failure(host.up())
    (host.directory / "setup-pending").touch()  # as if the setup had been interrupted at its end
    host.up().wait_output(READY)
    assert b"Status: true" in host.kvctl("auth", "status")[1]


@pytest.mark.slow
def test_a_host_with_another_secret_or_none_does_not_start(host):
    pair = Authority(host.folder).issue("shop", hosts=["shop.example"])
    flags = [f"--tls-cert={pair.cert}", f"--tls-key={pair.key}", "--listen-https=127.0.0.1:0"]
    host.up(*flags).wait_output(READY)
    wait_for(lambda: host.kvctl("get", "/kvstore/certificates/", "--prefix")[1], "the certificate is shared")
    other = host.folder / "other"
    for user in ("announcer", "proxy"):
        shutil.copytree(host.directory / "certs/clients" / user, other / "certs/clients" / user)

    def start_second_host():
        return host.start(
            "up", f"--dir={other}", "--engine=none", "--listen-https=127.0.0.1:0", "--listen=127.0.0.1:0"
        )

    assert "proxy.secret: No such file" in wait_for_failure(start_second_host())
    (other / "certs/proxy.secret").write_text("0" * 64)
    assert "cannot serve HTTPS with this proxy's secret" in wait_for_failure(start_second_host())
    shutil.copy(host.directory / "certs/proxy.secret", other / "certs")
    up = start_second_host()
    up.wait_output(READY)
    assert pids(up).keys() == {"agent", "proxy"}


@pytest.mark.deep
def test_no_member_runs_with_the_endpoints_of_a_cluster(host):
    with running_cluster() as cluster, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")
        systemd.settimeout(20)
        endpoints = f"--endpoints={cluster.endpoints[0]}"
        up = host.up(
            endpoints,
            "--dial-timeout=1500ms",
            "--",
            "--access-log=-",
            NOTIFY_SOCKET="@" + systemd.getsockname()[1:].decode(),
        )
        assert systemd.recv(99).startswith(b"FDSTORE=1\n")
        assert [systemd.recv(99) for _ in range(2)] == [b"STATUS=waiting for: proxy", b"READY=1"]
        assert b"KVCTL_DIAL_TIMEOUT=1.5s\0" in Path(f"/proc/{pids(up)['proxy']}/environ").read_bytes()
        host.announce(endpoints)
        up.wait_output("proxy     | {")
        assert pids(up).keys() == {"proxy"} and not (host.directory / "certs").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "pass --acme-email ADDRESS or --tls-cert FILE"),
        ("--listen=127.0.0.1:0 -- --nosuch", "unknown flag: --nosuch"),
        ("--listen=127.0.0.1:0 --engine=docker.sock", "invalid Docker engine"),
        ("--listen=127.0.0.1:0 --user=a:b", "also pass --endpoints"),
        ("--no-proxy --listen=127.0.0.1:0", "--no-proxy cannot be combined"),
        ("--no-proxy --address=127.0.0.1:80", "invalid host"),
        ("--no-proxy --archive=file:///archive", "--archive needs --address"),
        ("--no-proxy --join-file=/dev/null", "invalid join token"),
        ("--listen=127.0.0.1:0 --dir=/dev/null/up", "Not a directory"),
    ],
)
def test_invalid_flags_change_nothing(flags, message, tmp_path):
    command = [*KVCTL, "up", f"--dir={tmp_path}/up", "--engine=none", *flags.split()]
    result = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, timeout=20)
    assert result.returncode and message in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_host_runs_only_a_member_that_has_its_address(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "kvstore.services.readiness.own_address.is_own_address", {"127.0.0.1", "127.0.0.2"}.__contains__
    )

    def own_member(name, *members):
        assert run_kvctl(["certs", "init", f"--dir={tmp_path}/{name}/certs", *members])[0] == 0
        return Certificates(HostDirectory(tmp_path / name)).own_member()

    assert own_member("first", "a=127.0.0.8", "b=127.0.0.1").path.name == "b"
    assert own_member("removed", "a=127.0.0.8", "b=127.0.0.9") is None
    (data := tmp_path / "offline/member.etcd/member").mkdir(parents=True)
    (data / "peer-urls").write_text("https://127.0.0.9:2380\n")
    assert own_member("offline", "a=127.0.0.8", "b=127.0.0.9").path.name == "b"
    with pytest.raises(CertsError, match="more than one of the members"):
        own_member("mixed", "a=127.0.0.1", "b=127.0.0.2")


def test_certificates_without_data_found_no_second_cluster(tmp_path):
    directory, ports = HostDirectory(tmp_path), Ports(*free_ports(2))
    for _ in range(2):  # An interrupted first start can be repeated.
        Certificates(directory).create_cluster(ports)
    directory.setup_marker.unlink()
    with pytest.raises(CertsError, match="belongs to a cluster, but the data"):
        Certificates(directory).create_cluster(ports)


def test_the_context_of_up_applies_only_without_another_file(tmp_path, monkeypatch):
    up_file, user_file = tmp_path / "kvctl.yaml", tmp_path / "kvctl/config.yaml"
    monkeypatch.setattr(context_file, "UP_FILE", str(up_file))
    variables = {"XDG_CONFIG_HOME": str(tmp_path)}
    assert context_file.location(variables) == str(user_file)
    up_file.touch()
    assert context_file.location(variables) == str(up_file)
    assert context_file.location({"KVCTL_CONFIG": os.devnull}) == os.devnull
    user_file.parent.mkdir()
    user_file.touch()
    assert context_file.location(variables) == str(user_file)


@pytest.mark.deep
@pytest.mark.parametrize("is_restart", [False, True])
def test_a_stop_delay_keeps_the_host_serving_unless_systemd_restarts_it(host, is_restart):
    up = host.up("--", "--stop-delay=1h")
    up.wait_output(READY, 60)
    host.announce()
    if not is_restart:
        up.signal(signal.SIGTERM)
        up.wait_output("/ready now fails")
        assert host.states()["member"] == "ready" and host.is_served()
    up.signal(signal.SIGHUP if is_restart else signal.SIGTERM)
    assert up.wait_exit() == 0
    assert any("/ready now fails" in line for line in up.lines) != is_restart
