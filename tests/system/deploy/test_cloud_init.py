"""Applies the user data in deploy/cloud-init to three members, a proxy and 12 web servers. The environment variable
MACHINES changes the number of web servers.

The machines are systemd containers with a common base system, in which the package is already installed. Each applies
its user data without the installation commands. Python's web server takes the place of nginx."""

import json
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from tests.support.http import fetch
from tests.system.containers.image import ROOT
from tests.system.deploy.booted import network, package, system
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1800)]
MEMBERS = ("kv1", "kv2", "kv3")
WEB_SERVERS = [f"web{n}" for n in range(int(os.environ.get("MACHINES", "12")))]
NGINX = "[Service]\nExecStart=sh -c 'hostname >/srv/index.html; exec python3 -m http.server 80 -d /srv'\n"
INSTALL_COMMANDS = ("curl ", "apt-get ")


def user_data(name):
    text = (ROOT / "deploy" / "cloud-init" / f"{name}.yaml").read_text()
    assert text.startswith("#cloud-config\n")
    return yaml.safe_load(text)


def apply(machine, data):
    for file in data.get("write_files", ()):
        path = machine.root / file["path"].lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(file["content"])
    for command in data["runcmd"]:
        if not command.startswith(INSTALL_COMMANDS):
            machine.check_output(command, 300.0)


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    require_root("boot a system with systemd-nspawn")
    names = [*MEMBERS, "proxy", *WEB_SERVERS]
    hosts = {name: f"10.77.{n // 250 + 1}.{n % 250 + 1}" for n, name in enumerate(names)}
    with system() as root:
        shutil.copy(package(tmp_path_factory.mktemp("package")), root / "root/kvstore.deb")
        install = ["chroot", str(root), "dpkg", "--install", "/root/kvstore.deb"]
        subprocess.run(install, check=True, timeout=300)
        (root / "etc/systemd/system/nginx.service").write_text(NGINX)
        with network(root, hosts) as booted_network:
            yield booted_network


def responder(address):
    """Returns the name of the web server that responds through the proxy, or "" if none does."""
    return fetch(f"http://{address}/", timeout_s=5)[1].strip()


def test_members_web_servers_and_a_proxy_find_each_other(machines):
    started = time.monotonic()
    members = [machines.start(name) for name in MEMBERS]
    with ThreadPoolExecutor(3) as threads:  # concurrently, because each member waits for a quorum
        list(threads.map(lambda machine: apply(machine, user_data("members")), members))
    proxy = machines.start("proxy")
    apply(proxy, user_data("proxy"))
    web_machines = [machines.start(name) for name in WEB_SERVERS]
    for machine in web_machines:
        apply(machine, user_data("web"))

    def ready():
        listing = proxy.check_output("set -a; . /etc/kvstore/kvctl.env; kvctl services -w json")
        return {instance["address"] for instance in json.loads(listing) if instance["state"] == "ready"}

    wait_for(lambda: len(ready()) == len(WEB_SERVERS), "all web servers to be announced", 300.0)
    print(
        f"{len(WEB_SERVERS)} web servers routed {time.monotonic() - started:.0f} s after the first member was started"
    )

    def responders():
        return {responder(proxy.address) for _ in range(2 * len(WEB_SERVERS))}

    assert responders() == set(WEB_SERVERS)
    # A member and a quarter of the web servers lose their power.
    lost_count = len(WEB_SERVERS) // 4
    for machine in (members[0], *web_machines[:lost_count]):
        machine.cut_power()
    wait_for(
        lambda: responders() == set(WEB_SERVERS[lost_count:]),
        "requests to reach only the surviving web servers",
        60.0,
    )
