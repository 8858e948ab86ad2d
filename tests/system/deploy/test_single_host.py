"""Follows docs/how-to/production.md and announce.md on a single host without --address, with a real systemd and Pebble.

Each check continues on the machine that the previous one left, because each boot is expensive. They form one test, so
that neither parallel workers nor a resumed run can separate them.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.system.deploy.booted import Booted, package, system
from tests.system.deploy.fleet import block
from tools.code_blocks import blocks
from tools.launcher.pebble import running_pebble
from tools.launcher.programs import require_program, require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1800)]
(OWN_UNIT,) = [
    each.text for each in blocks((ROOT / "docs/how-to/announce.md").read_text()) if each.language == "ini"
]
(STATE_DIRECTORY,) = re.findall(r"`(StateDirectory=\w+)`", (ROOT / "docs/how-to/production.md").read_text())
BLOG = """
const fs = require("fs");
const outcome = (action) => { try { action(); return "ok"; } catch (error) { return error.code; } };
if (fs.existsSync("broken")) process.exit(3);
require("http").createServer((request, response) => response.end(
    request.url === "/" ? `blog in ${process.env.NODE_ENV}` : [
        outcome(() => fs.writeFileSync("/tmp/file", "")),
        outcome(() => fs.chownSync("/tmp/file", process.getuid(), process.getgid())),
        outcome(() => fs.writeFileSync("file", "")),
        outcome(() => fs.writeFileSync("/var/lib/blog/file", "")),
    ].join(" ")
)).listen(process.env.PORT);
"""
WEB_SERVER = "[Service]\nExecStart=python3 -m http.server -d /srv/shop 8000\nStandardError=null\n"
FILES = {
    "srv/blog/server.js": BLOG,
    "srv/api/healthz": "api",
    "usr/bin/api-server": "#!/bin/sh\nexec python3 -m http.server -d /srv/api 8080 2>/dev/null\n",
    "etc/sysusers.d/api.conf": "u api\n",
    # The page's unit has no route.
    "etc/systemd/system/api.service": OWN_UNIT.replace(" -- ", " --route api.example -- "),
    "srv/shop/index.html": "shop",
    "etc/systemd/system/nginx.service": WEB_SERVER,
}
SITES = {"blog.example/": "blog in production", "api.example/healthz": "api", "shop.example/": "shop"}
CURL = "curl -sSf -m 10 --noproxy '*'"
IDENTITIES = ("announcer", "router", "backup")


class Host(Booted):
    def reboot(self):
        self.run("systemctl poweroff")
        self._container.communicate(timeout=120)
        self.__init__(self.root)

    def wait(self, condition):
        report = "set +e; exec 2>&1; kvctl status; journalctl -b --no-pager -n 40"
        wait_for(condition, lambda: self.run(report).stdout, 90)

    def visit(self, url):
        return self.run(f"{CURL} --cacert /etc/root.pem --connect-to :443:127.0.0.1:443 https://{url}").stdout

    def visit_router(self):
        return self.run(f"{CURL} -H 'Host: blog.example' 127.0.0.1:8081").stdout

    def wait_served(self):
        self.wait(lambda: {url: self.visit(url) for url in SITES} == SITES)
        self.wait(lambda: self.run("kvctl status").returncode == 0)

    def wait_status(self, exit_status, pattern):
        def matches():
            result = self.run("kvctl status 2>&1")
            return result.returncode == exit_status and re.search(pattern, " ".join(result.stdout.split()))

        self.wait(matches)

    def main_pids(self):
        return self.check_output("systemctl show -P MainPID api kvstore-services kvstore-route@web")

    def allows(self, identity, command):
        result = self.run(f"KVCTL_CONFIG=/run/kvstore-up/{identity}/kvctl.yaml kvctl {command}")
        assert result.returncode == 0 or "permission denied" in result.stderr, result.stderr
        return result.returncode == 0


def install_node(root):
    """Copies this host's Node.js into a system of the same release, which cannot reach a mirror."""
    node = require_program("node")
    shutil.copy(node, root / "usr/bin/node")
    for library in re.findall(r"=> (/\S+)", subprocess.check_output(["ldd", node], text=True)):
        if not (target := root / library.lstrip("/")).exists():
            shutil.copy(library, target)
    if Path("/usr/share/nodejs").exists():  # Debian's build loads some of its built-in modules from there.
        shutil.copytree("/usr/share/nodejs", root / "usr/share/nodejs", symlinks=True)


@pytest.fixture(autouse=True)
def without_test_context(monkeypatch):
    monkeypatch.delenv("KVCTL_CONFIG")  # Commands in the machine would inherit it.


@pytest.fixture
def host(tmp_path):
    require_root("boot a system with systemd-nspawn")
    with system() as root:
        install_node(root)
        shutil.copy(package(tmp_path), root / "kvstore.deb")
        for name, text in FILES.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        machine = Host(root)
        try:
            machine.check_output("dpkg -i /kvstore.deb; systemd-sysusers; chmod 755 /usr/bin/api-server")
            yield machine
        finally:
            machine.cut_power()


def check_a_service_file_and_a_unit_with_its_own_user_are_served(host, tmp_path):
    with running_pebble(tmp_path, 80, enter=host.enter_network) as pebble:
        shutil.copy(pebble.server_ca, host.root / "etc/pebble.pem")
        shutil.copy(pebble.root, host.root / "etc/root.pem")
        flags = " ".join(pebble.flags).replace(str(pebble.server_ca), "/etc/pebble.pem")
        start = block("production", "admin@shop.example' >").replace("--acme-email admin@shop.example", flags)
        assert pebble.directory_url in start and "--address" not in start
        host.check_output(start)
        host.check_output(block("production", "blog.yaml"))
        host.check_output(block("production", "kvstore-announce@nginx"))
        host.check_output("systemctl enable --now api; systemctl add-wants multi-user.target nginx.service")
        host.wait_served()
    assert host.check_output("stat -c %U /proc/$(systemctl show -P MainPID api)") == "api\n"
    assert "arning" not in host.check_output("journalctl -u api -o cat")


def check_the_router_and_the_backup_work(host):
    # The unit of announce.md has the page's port.
    host.check_output(block("production", "kvstore-route@web").replace(":8080", ":8081"))
    host.wait(lambda: host.visit_router() == SITES["blog.example/"])
    host.check_output("systemctl start kvstore-backup; kvctl snapshot status /var/lib/kvstore-backups/*")


def check_an_identity_has_only_the_permissions_of_its_job(host):
    commands = {
        "get --prefix /kvstore/services/": {"announcer", "router", "backup"},
        "del /kvstore/services/none/none": {"announcer"},
        "get --prefix /kvstore/certificates/": {"backup"},
        "del /kvstore/certificates/none": set(),
        "user list": set(),
    }
    assert host.check_output("kvctl get --prefix --keys-only /kvstore/certificates/")
    for command, expected in commands.items():
        assert {identity for identity in IDENTITIES if host.allows(identity, command)} == expected, command


def check_only_its_group_can_read_an_identity(host):
    for group in ("nogroup", *(f"kvstore-{identity}" for identity in IDENTITIES)):
        for identity in IDENTITIES:
            read = f"runuser -u nobody -g {group} -- cat /run/kvstore-up/{identity}/client.key"
            assert (host.run(read).returncode == 0) == (group == f"kvstore-{identity}")
    host.check_output("systemd-run -u outsider -p User=api kvctl announce outsider --address :8000")
    advice = "SupplementaryGroups=kvstore-announcer"
    host.wait(lambda: advice in host.check_output("journalctl -u outsider -o cat"))
    host.check_output("systemctl stop outsider")


def check_commands_have_the_documented_restrictions(host):
    assert host.visit("blog.example/limits") == "ok EPERM EROFS ENOENT"
    assert host.run("test -e /tmp/file").returncode == 1
    host.check_output(
        "mkdir /etc/systemd/system/kvstore-services.service.d; "
        f"printf '[Service]\\n{STATE_DIRECTORY}\\n' > /etc/systemd/system/kvstore-services.service.d/override.conf; "
        "systemctl daemon-reload; systemctl restart kvstore-services"
    )
    host.wait(lambda: host.visit("blog.example/limits") == "ok EPERM EROFS ok")


def check_the_status_shows_a_crashing_service_file(host):
    (host.root / "srv/blog/broken").touch()
    host.check_output("kill -KILL $(cat /proc/$(systemctl show -P MainPID kvstore-services)/task/*/children)")
    host.wait_status(1, "blog.*the command exited with status 3")
    (host.root / "srv/blog/broken").unlink()
    host.wait_served()


def check_a_crashed_unit_is_deregistered(host):
    host.check_output("kill -KILL $(cat /proc/$(systemctl show -P MainPID api)/task/*/children)")
    host.wait(lambda: "api.service" in host.check_output("systemctl --failed"))
    host.wait_status(1, r"api\.example\S* not served")
    host.check_output("systemctl start api")
    host.wait_served()


def check_everything_returns_after_a_reboot(host):
    host.reboot()
    host.wait_served()
    host.wait(lambda: host.visit_router() == SITES["blog.example/"])
    host.check_output("systemctl start kvstore-backup")


def check_running_units_find_a_host_that_is_started_later(host):
    host.check_output("systemctl disable kvstore-up")
    host.reboot()
    for unit in ("api", "kvstore-services", "kvstore-announce@nginx", "kvstore-route@web"):
        host.wait(lambda: "cannot be reached" in host.check_output(f"journalctl -b -u {unit}"))  # noqa: B023
    pids = host.main_pids()
    host.check_output("systemctl enable --now kvstore-up")
    host.wait_served()
    host.wait(lambda: host.visit_router() == SITES["blog.example/"])
    assert host.main_pids() == pids


def check_adoption_replaces_the_identities(host):
    pids = host.main_pids()
    host.check_output("cp -r /run/kvstore-up/backup /old; kvctl host adopt --address 127.0.0.1")
    host.wait(lambda: host.run("cmp /run/kvstore-up/backup/client.crt /old/client.crt").returncode == 1)
    host.check_output("kvctl certs revoke announcer proxy root")
    host.wait_served()
    assert host.run("kvctl --certs-dir /old get key").returncode != 0
    host.check_output("systemctl start kvstore-backup; kvctl certs status")
    host.check_output("systemctl stop nginx")
    shop = f"{CURL} -H 'Host: shop.example' 127.0.0.1:8081"
    host.wait(lambda: "503" in host.run(shop).stderr)
    host.check_output("systemctl start nginx")
    host.wait(lambda: host.run(shop).returncode == 0)
    assert host.main_pids() == pids


def test_a_host_serves_through_crashes_reboots_and_adoption(host, tmp_path):
    check_a_service_file_and_a_unit_with_its_own_user_are_served(host, tmp_path)
    check_the_router_and_the_backup_work(host)
    check_an_identity_has_only_the_permissions_of_its_job(host)
    check_only_its_group_can_read_an_identity(host)
    check_commands_have_the_documented_restrictions(host)
    check_the_status_shows_a_crashing_service_file(host)
    check_a_crashed_unit_is_deregistered(host)
    check_everything_returns_after_a_reboot(host)
    check_running_units_find_a_host_that_is_started_later(host)
    check_adoption_replaces_the_identities(host)
