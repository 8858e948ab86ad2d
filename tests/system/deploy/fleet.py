"""Hosts with a real systemd and the Debian package, which are operated with commands pasted from the guides."""

import contextlib
import http.client
import json
import shutil
import socket
import subprocess

import yaml

from tests.support.pages import ROOT
from tests.system.deploy.booted import network, package, system
from tools.code_blocks import blocks
from tools.launcher.hosts import run_shell
from tools.launcher.pebble import running_pebble
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

OUTSIDE_ADDRESS = "10.0.0.250"
SITE = "shop.example"
# Python's web server takes the place of nginx, and responds with its host's name.
WEB_SERVER = """\
[Service]
ExecStart=sh -c 'hostname >/srv/index.html; exec python3 -m http.server 8000 -d /srv 2>/dev/null'
"""
INSTALL_COMMANDS = ("curl ", "apt-get ")


def block(page, text, *, without=None):
    """Returns the commands of the only shell block on a page that contains the text, and not `without`."""
    (path,) = ROOT.glob(f"docs/*/{page}.md")
    found = [each.text for each in blocks(path.read_text()) if each.language == "sh" and text in each.text]
    (commands,) = [each for each in found if not (without and without in each)]
    return commands


FIRST_HOST = block("production", "shop.example --address 10.0.0.1")


class Fleet:
    """The running hosts by number. Host N has the address 10.0.0.N, and a name that no earlier host had."""

    def __init__(self, machines, pebble):
        self._machines, self.pebble, self.hosts = machines, pebble, {}
        self._trust = pebble.client_context()

    def boot(self, number):
        """Starts a host on which the package is installed but not configured."""
        name = f"host{len(self._machines.addresses) + 1}"
        self._machines.addresses[name] = f"10.0.0.{number}"
        self.hosts[number] = self._machines.start(name)
        return self.hosts[number]

    def power_on(self, number, stopped):
        self.hosts[number] = self._machines.restart(stopped)

    def found(self):
        first = self.boot(1)
        shutil.copy(self.pebble.server_ca, first.root / "etc/pebble.pem")
        flags = " ".join(self.pebble.flags).replace(str(self.pebble.server_ca), "/etc/pebble.pem")
        start = FIRST_HOST.replace("--acme-email admin@shop.example", flags)
        assert self.pebble.directory_url in start
        first.check_output(start)
        return first

    def apply_user_data(self, number, token):
        """Does what cloud-init would do, except for installing the package."""
        text = (ROOT / "deploy/cloud-init/host.yaml").read_text()
        assert text.startswith("#cloud-config\n")
        data, host = yaml.safe_load(text.replace("TOKEN", token.strip())), self.hosts[number]
        for file in data["write_files"]:
            path = host.root / file["path"].lstrip("/")
            path.write_text(file["content"])
            path.chmod(int(file["permissions"], 8))
        for command in data["runcmd"]:
            if not command.startswith(INSTALL_COMMANDS):
                host.check_output(command, 300)

    def add_site(self, number):
        self.hosts[number].check_output(block("production", "kvstore-announce@nginx"))

    def visit(self, number):
        """Requests the site from a host over HTTPS. Returns the status and the body, or the error."""
        with contextlib.closing(http.client.HTTPConnection(SITE)) as connection:
            try:
                plain = socket.create_connection((f"10.0.0.{number}", 443), 30)
                connection.sock = self._trust.wrap_socket(plain, server_hostname=SITE)
                connection.request("GET", "/")
                response = connection.getresponse()
                return f"{response.status} {response.read().decode().strip()}"
            except (OSError, http.client.HTTPException) as error:
                return repr(error)

    def wait(self, number, condition):
        """Waits for a condition, and shows a host's state and log if it does not come true."""
        report = "set +e; exec 2>&1; kvctl status; kvctl host list; journalctl --no-pager -u 'kvstore*' -n 40"
        return wait_for(condition, lambda: self.hosts[number].run(report).stdout, 90)

    def wait_served(self, number):
        self.wait(number, lambda: self.visit(number).startswith("200 "))

    def wait_voters(self, numbers):
        def members():
            listed = json.loads(self.hosts[numbers[0]].run("kvctl member list -w json").stdout or "{}")
            return {
                (*each.get("clientURLs", ()), each.get("isLearner", False))
                for each in listed.get("members", ())
            }

        self.wait(numbers[0], lambda: members() == {(f"https://10.0.0.{n}:2379", False) for n in numbers})


@contextlib.contextmanager
def running_fleet(folder, monkeypatch):
    """Yields a Fleet without hosts, in a network that has only Pebble. The site's name resolves to host 1."""
    require_root("boot a system with systemd-nspawn")
    monkeypatch.delenv("KVCTL_CONFIG")  # Commands on the hosts would inherit it, and miss the unit's context.
    with system() as root:
        shutil.copy(package(folder), root / "root/kvstore.deb")
        (root / "etc/systemd/system/nginx.service").write_text(WEB_SERVER)
        subprocess.run(["chroot", root, "dpkg", "--install", "/root/kvstore.deb"], check=True, timeout=300)
        with network(root, {}) as machines:
            run_shell(f"ip address add {OUTSIDE_ADDRESS}/16 dev br0")
            with running_pebble(folder, 80, host=OUTSIDE_ADDRESS) as pebble:
                pebble.resolve(SITE, "10.0.0.1")
                yield Fleet(machines, pebble)
