"""Simulates a year of operating a secure cluster, using only commands that are pasted from the guides.

The hosts and the workstation boot a real systemd, have the Debian package, and reach each other with OpenSSH. After
every step, the data is complete, an anonymous write is rejected, and the site responds.
"""

import json
import shlex
import shutil
import subprocess
import time

import pytest

from tests.support.pages import ROOT
from tests.system.deploy.booted import network, package, system
from tools.code_blocks import blocks
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1500)]
SITE_ADDRESS = "10.0.0.7"
WEB_SERVER = "[Service]\nExecStart=python3 -m http.server 80\n[Install]\nWantedBy=multi-user.target\n"
PREPARATION = """
dpkg --install /root/kvstore.deb
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
printf 'StrictHostKeyChecking no\\nUserKnownHostsFile /dev/null\\nLogLevel ERROR\\n' >/root/.ssh/config
"""


def block(page, text):
    """Returns the commands of the only shell block on a page that contains the text."""
    (path,) = ROOT.glob(f"docs/*/{page}.md")
    (commands,) = [
        candidate.text
        for candidate in blocks(path.read_text())
        if candidate.language == "sh" and text in candidate.text
    ]
    return commands


class Operator:
    """A workstation with one shell session, and the hosts by address."""

    def __init__(self, machines):
        self._machines = machines
        self._boot_count = 0
        self.hosts = {}
        self.keys = {}  # the keys and values that the store must contain
        self.has_site = False
        self._workstation = self._start("10.0.0.100")
        self._workstation.check_output("touch /root/session")
        self._started_at = time.monotonic()

    def _start(self, address):
        self._boot_count += 1
        self._machines.addresses[f"host{self._boot_count}"] = address
        return self._machines.start(f"host{self._boot_count}")

    def boot(self, *addresses):
        """Starts hosts on which the package is installed but not configured."""
        for address in addresses:
            self.hosts[address] = self._start(address)

    def destroy(self, *addresses):
        for address in addresses:
            self.hosts.pop(address).cut_power()

    def paste(self, text):
        """Runs commands on the workstation, all of which must succeed, and returns their output."""
        save = "{ declare -p HOSTS ${!KVCTL_@} 2>/dev/null || true; declare -f; } >session"
        return self._workstation.check_output(f"cd /root; . ./session\n{text}\ntest $? = 0\n{save}", 300)

    def fails(self, command):
        """Runs a command that must fail, and returns its output."""
        return self.paste(f"! {command} 2>&1")

    def follow(self, page, *texts):
        """Pastes the blocks that contain the texts, and then any `export KVCTL_ENDPOINTS` line that they print."""
        for text in texts:
            output = self.paste(block(page, text))
            if exports := [
                line for line in output.splitlines() if line.startswith("  export KVCTL_ENDPOINTS")
            ]:
                self.paste(exports[-1])

    def check(self, step, members):
        """Checks the cluster after a step, and writes a key that every later step must preserve."""

        def voters():
            listed = json.loads(self.paste("kvctl member list -w json"))["members"]
            return sorted(
                member.get("clientURLs", [""])[0] + "?" * member.get("isLearner", 0) for member in listed
            )

        urls = sorted(f"https://{address}:2379" for address in members)
        wait_for(lambda: voters() == urls, lambda: f"the voters {urls}, not {voters()}", 60)
        self.keys[f"year/{step}"] = str(len(self.keys))
        self.paste(f"kvctl put {shlex.quote(f'year/{step}')} {len(self.keys) - 1}")
        for url in urls:
            lines = self.paste(f"KVCTL_ENDPOINTS={url} kvctl get year/ --prefix").splitlines()
            assert dict(zip(lines[::2], lines[1::2], strict=True)) == self.keys, url
            put = f'curl -sS --cacert certs/ca.crt {url}/v3/kv/put -d \'{{"key": "YQ=="}}\''
            assert "certificate required" in self.fails(put)
            # A member's certificate passes the handshake but names no user, so it shows that authentication is on.
            member_files = f"certs/members/{members[0]}/member"
            assert "user name is empty" in self.paste(
                f"{put} --cert {member_files}.crt --key {member_files}.key"
            )
        if self.has_site:
            self.paste("kvctl services wait nginx --timeout 30s")
            assert "Directory listing" in self.paste(
                f"curl -sSf --retry 5 --retry-all-errors http://{SITE_ADDRESS}:8080/"
            )
        print(f"{time.monotonic() - self._started_at:4.0f} s  {step}", flush=True)


@pytest.fixture
def operator(tmp_path):
    require_root("boot a system with systemd-nspawn")
    with system() as root:
        shutil.copy(package(tmp_path), root / "root/kvstore.deb")
        (root / "etc/systemd/system/nginx.service").write_text(WEB_SERVER)
        (root / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
        subprocess.run(["chroot", str(root), "sh", "-ec", PREPARATION], check=True, timeout=300)
        with network(root, {}) as machines:
            yield Operator(machines)


def test_a_year_of_operations(operator):
    members = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    operator.boot(*members, SITE_ADDRESS)
    operator.follow(
        "secure-cluster", "certs init", "cat >copy-certs", "xargs", "auth enable", "create-client web"
    )
    operator.check("set up", members)

    operator.follow("systemd", "create-client")
    operator.hosts[SITE_ADDRESS].check_output("systemctl enable --now nginx")
    for text in ("kvstore-announce@nginx", "kvstore-route@web"):
        operator.hosts[SITE_ADDRESS].check_output(block("systemd", text))
    operator.has_site = True
    operator.check("site", members)

    operator.follow("systemd", "ssh root@10.0.0.7")
    operator.hosts[SITE_ADDRESS].check_output(
        "systemd-sysusers --inline 'u prometheus'"
    )  # as Prometheus's package does
    operator.follow("monitoring", "create-client prometheus")
    client = "/etc/kvstore/clients/prometheus"
    files = f"--cacert {client}/ca.crt --cert {client}/client.crt --key {client}/client.key"
    scrape = f"runuser -u prometheus -- curl -sSf {files}"
    assert "etcd_server_has_leader 1" in operator.hosts[SITE_ADDRESS].check_output(
        f"{scrape} https://10.0.0.1:2379/metrics"
    )
    assert f"{SITE_ADDRESS}:80" in operator.hosts[SITE_ADDRESS].check_output(
        f"{scrape} https://10.0.0.1:2379/prometheus/targets"
    )
    operator.check("backups and monitoring", members)

    operator.boot("10.0.0.4")
    operator.follow("members", "host add")
    operator.check("add", members := [*members, "10.0.0.4"])

    operator.destroy("10.0.0.3")
    operator.boot("10.0.0.5")
    operator.follow("members", "host replace")
    operator.check("replace", members := ["10.0.0.1", "10.0.0.2", "10.0.0.4", "10.0.0.5"])

    moved_host = operator.hosts["10.0.0.9"] = operator.hosts.pop("10.0.0.2")
    moved_host.change_address("10.0.0.9")
    operator.follow("members", "host move")
    operator.check("move", members := ["10.0.0.1", "10.0.0.4", "10.0.0.5", "10.0.0.9"])

    as_web = "KVCTL_CERTS_DIR=leaked kvctl get /kvstore/services/web/ --prefix"
    operator.paste(f"cp -a certs/clients/web leaked; {as_web}")
    operator.follow("secure-cluster", "certs renew", "certs revoke")
    operator.paste("kvctl user delete web; kvctl user add web --no-password; kvctl user grant-role web root")
    for address in members:
        assert "revoked" in operator.fails(f"env KVCTL_ENDPOINTS={address}:2379 {as_web}")
    operator.check("revoke", members)

    operator.paste("cp -a certs/clients/root old-root")
    operator.follow("secure-cluster", "rotate-ca start", "rotate-ca reissue")
    finish, confirm = block("secure-cluster", "rotate-ca finish").splitlines()
    # One host gets its old certificates back, as if the operator had skipped it. The confirmation must name that host.
    outdated_host = operator.hosts["10.0.0.4"]
    outdated_host.check_output("cp -a /etc/kvstore/certs /root/certs")
    operator.paste(finish)
    outdated_host.check_output("cp -a /root/certs /etc/kvstore")
    assert "10.0.0.4" in operator.fails(confirm)
    operator.paste(f"./copy-certs\n{confirm}\ncp certs/ca.crt old-root/")
    for address in members:
        operator.fails(f"env KVCTL_ENDPOINTS={address}:2379 KVCTL_CERTS_DIR=old-root kvctl put a b")
    operator.check("rotate", members)

    operator.destroy(*members[1:])
    operator.boot(*members[1:])
    operator.fails("kvctl put a b --command-timeout 2s")
    operator.follow("recovery", "FORCE_NEW_CLUSTER", "host add")
    operator.check("lose the quorum", members)

    operator.hosts[SITE_ADDRESS].check_output("systemctl start kvstore-backup")  # as the timer does
    operator.destroy(*members)
    operator.boot(*members)
    operator.follow("disaster-recovery", "HOSTS=", "restore()", "scp", "xargs", "auth status")
    operator.check("lose everything", members)
    # The units have run since the first day, and still work after a restart with the current endpoints.
    operator.hosts[SITE_ADDRESS].check_output(
        "systemctl restart kvstore-announce@nginx kvstore-route@web kvstore-backup"
    )
    operator.check("restart the units", members)
