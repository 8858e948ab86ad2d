"""A private site on three hosts behind a TCP load balancer, and behind the port forwarder of rootless Podman."""

import contextlib
import shlex
import subprocess
import sys

import pytest

from kvstore.catalog.access import password_entry
from tests.system.containers.image import ROOT
from tests.system.containers.servers import ENGINES, Server
from tests.system.containers.up_hosts import Host
from tests.system.deploy.fleet import block
from tools.launcher.hosts import run_shell
from tools.launcher.programs import KVCTL, KVSTORE, clean_environment, require_program, require_root
from tools.launcher.waiting import wait_for

pytestmark = pytest.mark.deep
OFFICE, OUTSIDE, LOGIN = "203.0.113.7", "198.51.100.9", "team:5f0c"
HAPROXY = """defaults
    mode tcp
    timeout client 9s
    timeout server 9s
    timeout connect 1s
    option redispatch
listen http
    bind 127.0.0.1:80
    option httpchk GET /ready
    default-server send-proxy-v2 check port 2382 inter 200ms
""" + "".join(f"    server host{number} 10.0.0.{number}:80\n" for number in (1, 2, 3))


def output(host, *command):
    return subprocess.run(
        [*host.enter, *command], env=clean_environment(), capture_output=True, text=True, timeout=60
    ).stdout


def start_up(host, *flags):
    """Starts `kvctl up` with the proxy flags of the production guide."""
    proxy_flags = block("production", "--proxy-protocol").partition(" -- ")[2].partition("|")[0]
    words = ["up", f"--dir={host.directory}", f"--engine={host.engine.url if host.engine else 'none'}"]
    words += ["--listen=:80", *flags, "--", *proxy_flags.replace("10.0.0.1:", f"{host.address}:").split()]
    host.up = host.start("up", *KVCTL, *words)
    host.up.wait_output("all parts are ready", 90)


def test_every_host_enforces_the_rules_behind_a_load_balancer(tmp_path):
    require_root("start a Docker engine")
    with contextlib.ExitStack() as stack:
        balancer, *hosts = (Host(stack, tmp_path, number) for number in (100, 1, 2, 3))
        script = "ip link add br0 type bridge; ip addr add 10.0.0.100/24 dev br0; ip link set br0 up"
        run_shell(
            f"{script}; ip addr add {OFFICE} dev lo; ip addr add {OUTSIDE} dev lo", enter=balancer.enter
        )
        for number, host in enumerate(hosts):
            link = f"ip link add v{number} type veth peer name eth0 netns {host.pid}"
            run_shell(f"{link}; ip link set v{number} master br0 up", enter=balancer.enter)
            run_shell(f"ip addr add {host.address}/24 dev eth0; ip link set eth0 up", enter=host.enter)
        first, second, third = hosts
        second.start_engine()
        start_up(first, f"--address={first.address}")
        kvctl = ("env", f"KVCTL_CONFIG={first.directory}/kvctl.yaml", *KVCTL)
        (tmp_path / "token").write_text(output(first, *kvctl, "host", "token", "--member"))
        for host in (second, third):
            start_up(host, f"--join-file={tmp_path}/token")
        labels = {"route": "admin.example", "allow": OFFICE, "plain-http": "true"}
        labels["password"] = password_entry(LOGIN.encode())
        options = [f"--label=kvstore.{name}={value}" for name, value in labels.items()]
        second.engine.docker("run", "-d", "-p", "10.0.0.2:20000-20019:80", *options, "nginx")
        (tmp_path / "haproxy.cfg").write_text(HAPROXY)
        balancer.start("haproxy", require_program("haproxy"), "-db", "-f", tmp_path / "haproxy.cfg")

        def statuses(source, *flags):
            """Sends enough requests for the round robin to reach each host twice."""
            words = ["curl", "-s", "-o/dev/null", "-w%{http_code}", "--interface", source, *flags]
            return {output(balancer, *words, "-HHost: admin.example", "http://127.0.0.1/") for _ in range(6)}

        def check():
            wait_for(lambda: statuses(OFFICE, "-u", LOGIN) == {"200"}, first.up.log_tail, 60)
            assert statuses(OFFICE) == {"401"}
            assert statuses(OUTSIDE, "-u", LOGIN) == {"403"}
            assert statuses(OUTSIDE, "-u", LOGIN, f"-HX-Forwarded-For: {OFFICE}") == {"403"}

        check()
        direct = ("curl", "-s", "-u", LOGIN, "-HHost: admin.example")
        assert "does not list the address 10.0.0.3" in output(third, *direct, first.address)
        for host in hosts:
            assert "; private" in output(host, *KVCTL, "status", f"--dir={host.directory}")
        third.up.stop()
        check()


def test_the_forwarder_of_rootless_podman_matches_no_network():
    require_root("start a container engine")
    kvstore, kvctl = shlex.join(KVSTORE), shlex.join(KVCTL)
    script = f"""{kvstore} --data-dir /data &
        {kvctl} announce web --address 127.0.0.1:9000 --allow 0.0.0.0/0,::/0 --route admin.example \\
            -- {sys.executable} -m kvstore.demo.webserver web 9000 &
        exec {kvctl} route builtin --listen :8080"""
    with contextlib.ExitStack() as stack:
        server = Server(stack, ENGINES["rootless-podman"])
        mounts = [f"--volume={path}:{path}:ro" for path in {"/usr", str(ROOT), sys.prefix}]

        def is_refused_as_forwarder():
            text = server.run("curl", "-s", "-m5", "-HHost: admin.example", "127.0.0.1:8080").stdout
            assert not text.startswith("web")
            return "does not list the gateway or proxy" in text

        for network in ("slirp4netns", "slirp4netns:port_handler=slirp4netns", "bridge"):
            options = ("--detach", "--name=proxy", f"--network={network}", "--publish=8080:8080", *mounts)
            server.engine("run", *options, f"--workdir={ROOT}", "localhost/nginx", "/bin/sh", "-c", script)
            wait_for(is_refused_as_forwarder, lambda: server.run("podman", "logs", "proxy").stderr, 60)
            server.engine("rm", "--force", "--time=0", "proxy")
