"""Boots every shipped unit and every unit text of the manual without its dependencies, and then restores them.

Each check continues on the machine that the previous one left, because each boot is expensive. They form one test, so
that neither parallel workers nor a resumed run can separate them.
"""

import re
import shutil

import pytest

from tests.system.containers.image import ROOT
from tests.system.deploy.booted import Booted, package, system
from tests.system.deploy.fleet import block
from tools.launcher.hosts import run_shell
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1800)]
MANUAL = [
    (page.stem, text)
    for page in sorted(ROOT.glob("docs/**/*.md"))
    for text in page.read_text().split("```")[1::2]
    if re.search(r"\[(Unit|Service|Timer)\]", text) and "[Container]" not in text  # Debian 12 has no Quadlet.
]
INSTALLED_AS = {
    "announce": ["api.service"],
    "deploy": ["web@.service"],
}
CLIENTS = "kvstore-announce@shop.service kvstore-route@shop.service kvstore-services.service"
SERVER = "#!/bin/sh\nexec python3 -m http.server -d /srv ${1:-8080} 2>/dev/null\n"
UP_FLAGS = "--address 10.0.0.1 --listen :80 --engine none -- --status-listen 10.0.0.1:8001"
FILES = {
    "srv/healthz": "ok",
    "etc/sysusers.d/api.conf": "u api",
    "usr/bin/api-server": SERVER,
    "opt/web/v1/server": SERVER,
    "etc/web/9001.env": "VERSION=v1",
    "etc/kvstore/up.env": f"OPTIONS={UP_FLAGS}\nKVSTORE_WAL_DIR=/log/kv/wal",
    "etc/kvstore/announce/shop.env": "ADDRESS=10.0.1.1:8000\nOPTIONS=--route shop.example",
    "etc/kvstore/route/shop.env": "ROUTE=builtin --service shop --listen 10.0.0.1:8081",
    "etc/kvstore/services/listed.yaml": "service: listed\naddress: 10.0.1.1:8000",
    "etc/systemd/system/shop.service": "[Service]\nExecStart=api-server 8000",
    "etc/systemd/system/docker.service": "[Service]\nType=oneshot\nExecStart=sleep 900",
    "etc/systemd/system/occupant@.service": "[Service]\nExecStart=api-server %i",
}
VISIT = "curl -fsS -m 3 --noproxy '*' -H 'Host: shop.example' "
SITE, ROUTER = VISIT + "127.0.0.1/healthz", VISIT + "10.0.0.1:8081/healthz"
METRICS = VISIT + "10.0.0.1:8001/metrics"
MOUNT_BACKUP, MOUNT_LOG = "mount --bind /volumes/backup /backup", "mount --bind /volumes/log /log"


class Machine(Booted):
    def reboot(self):
        """Boots again, without the volumes and the private address."""
        self.cut_power()
        self.__init__(self.root)
        self.add_address("10.0.1.1")

    def add_address(self, address):
        run_shell(f"ip address add {address}/32 dev lo", enter=self.enter_network)

    def wait(self, script):
        report = "set +e; exec 2>&1; kvctl status; journalctl -b --no-pager -n 25"
        wait_for(
            lambda: self.run(f"{script} || {{ sleep 1; false; }}").returncode == 0,
            lambda: f"{script}\n{self.run(report).stdout}",
            60,
        )

    def wait_problem(self, text):
        self.wait(f"! kvctl status >/status 2>&1 && tr -s '[:space:]' ' ' </status | grep -e '{text}'")

    def wait_announced(self, *services):
        for service in services:
            self.wait(f"kvctl services wait {service} --ready 1 --timeout 5s")

    def install_from_manual(self):
        for page, text in MANUAL:
            for name in INSTALLED_AS[page]:
                write(self.root / "etc/systemd/system" / name, text.partition("\n")[2])
        self.check_output("systemctl daemon-reload")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text + "\n")
    path.chmod(0o755 if text.startswith("#!") else 0o644)


@pytest.fixture(autouse=True)
def without_test_context(monkeypatch):
    monkeypatch.delenv("KVCTL_CONFIG")  # Commands in the machine would inherit it.


@pytest.fixture
def machine(tmp_path):
    require_root("boot a system with systemd-nspawn")
    with system() as root:
        shutil.copy(package(tmp_path), root / "kvstore.deb")
        for name, text in FILES.items():
            write(root / name, text)
        host = Machine(root)
        try:
            host.check_output(
                "dpkg -i /kvstore.deb; systemd-sysusers; mkdir -p /backup /log /volumes/{backup,log/kv}"
            )
            yield host
        finally:
            host.cut_power()


def test_no_unit_is_left_out():
    assert sorted(page for page, _ in MANUAL) == sorted(INSTALLED_AS)
    shipped = {path.name for path in (ROOT / "deploy/systemd").iterdir()} - {"kvstore.sysusers"}
    shipped -= {"kvstore-up-stop.service", "libpod-scope.conf"}  # See test_shutdown_order.py.
    shipped -= {"kvstore-backup-failed.service"}  # kvstore-backup.service starts it.
    others = {"kvstore.service", "kvstore-up.service", "kvstore-backup.service", "kvstore-backup.timer"}
    assert shipped == others.union(CLIENTS.replace("@shop", "@").split())


def check_archive_setting_warns_only_if_the_unit_cannot_write(machine):
    machine.add_address("10.0.0.1")
    machine.add_address("10.0.1.1")
    machine.check_output(f"{MOUNT_BACKUP}; {MOUNT_LOG}; systemctl enable --now kvstore-up")
    machine.wait("kvctl status")
    machine.install_from_manual()
    enable = "kvctl host settings --archive file://{} 2>&1"
    assert "cannot write" in machine.check_output(enable.format("/usr/kv"))
    machine.wait_problem("/usr/kv")
    assert "cannot write" not in machine.check_output(enable.format("/backup/kv"))
    machine.wait("ls /backup/kv/*/*.base && kvctl status")


def check_archive_follows_a_replaced_volume(machine):
    machine.check_output("systemctl restart kvstore-up")
    machine.wait("kvctl status")
    machine.check_output("umount -l /backup; mv /volumes/{backup,old}")
    machine.wait("cp -aT /volumes/{old,backup}")
    machine.check_output(f"{MOUNT_BACKUP}; touch /swapped; kvctl put volume new")
    machine.wait("find /backup/kv -type f -newer /swapped | grep . && kvctl status")


def check_units_wait_for_a_late_host(machine):
    machine.check_output(f"systemctl enable {CLIENTS} kvstore-backup.timer")
    machine.check_output("systemctl add-wants multi-user.target shop.service web@9001.service")
    machine.check_output("mv /etc/kvstore/up.env /up.env")
    machine.reboot()
    machine.check_output("systemctl start --no-block api")
    assert machine.run("systemctl start kvstore-backup").returncode != 0
    for unit in (*CLIENTS.split(), "kvstore-backup"):
        machine.wait(f"journalctl -b -u {unit} | grep 'the identity .* is missing'")
    assert "127.0.0.1:2379" not in machine.check_output("journalctl -b -u 'kvstore-*'")

    machine.add_address("10.0.0.1")
    machine.check_output(f"{MOUNT_BACKUP}; {MOUNT_LOG}; mv /up.env /etc/kvstore")
    machine.wait_announced("shop", "listed", "api", "web")
    machine.wait(f"{SITE} && {ROUTER}")


def check_failed_snapshot_is_a_finding_until_one_succeeds(machine):
    machine.wait_problem("the last hourly snapshot failed")
    machine.check_output(block("backup", "kvstore-backup.timer"))
    machine.wait("kvctl status")


def check_missing_snapshot_volume_is_a_finding(machine):
    unit = machine.root / r"etc/systemd/system/var-lib-kvstore\x2dbackups.mount"
    write(unit, "[Mount]\nWhat=missing\nWhere=/var/lib/kvstore-backups\nType=ext4")
    machine.check_output("systemctl daemon-reload")
    assert "dependency job" in machine.check_output("! systemctl start kvstore-backup 2>&1")
    machine.wait_problem("the last hourly snapshot failed")
    unit.unlink()
    machine.check_output("systemctl daemon-reload; systemctl reset-failed; systemctl start kvstore-backup")
    machine.wait("kvctl status")


def check_sites_are_served_without_the_private_address_and_the_volumes(machine):
    machine.check_output("kvctl put greeting hello")
    # Without this record, the member tries to create the archive's directory, as a new member does.
    machine.check_output("rm /var/lib/kvstore-up/member.etcd/member/archive-url")
    machine.reboot()
    machine.wait(SITE)
    supervisor = machine.check_output("systemctl show -P MainPID kvstore-up")
    machine.wait_problem("does not have the address 10.0.0.1.*--status-listen")
    machine.add_address("10.0.0.1")
    machine.wait(METRICS)
    machine.wait_problem("/log/kv")
    machine.check_output(MOUNT_LOG)
    machine.wait(f"{ROUTER} && kvctl get greeting | grep hello && kvctl put greeting again")
    machine.wait_problem("/backup/kv")
    assert machine.check_output("ls -A /backup") == ""
    machine.check_output(f"touch /mounted; {MOUNT_BACKUP}")
    machine.wait("find /backup/kv -type f -newer /mounted | grep . && kvctl status")
    assert machine.check_output("systemctl show -P MainPID kvstore-up") == supervisor


def check_sites_are_served_while_the_engine_hangs_and_the_status_port_is_taken(machine):
    machine.check_output("systemctl stop kvstore-up; systemctl start --no-block docker occupant@8001")
    machine.wait(VISIT + "127.0.0.1:8001")
    machine.check_output("systemctl start kvstore-up")
    machine.wait(SITE)
    machine.wait_problem("without its status port.*already in use")
    machine.check_output("systemctl stop occupant@8001")
    machine.wait(f"{METRICS} && {SITE} && kvctl status")


def check_units_use_a_late_standalone_member_by_default(machine):
    machine.check_output(
        "systemctl disable --now kvstore-up; rm -r /var/lib/kvstore-up /backup/kv/*; chown kvstore /backup/kv; "
        "echo KVSTORE_ARCHIVE_URL=file:///backup/kv > /etc/kvstore/member.env"
    )
    machine.reboot()
    machine.add_address("10.0.0.1")
    machine.check_output("systemctl start kvstore")
    machine.wait_announced("shop", "listed", "web")
    machine.wait(ROUTER)
    assert machine.check_output("systemctl start kvstore-backup; ls -A /backup") == ""
    machine.check_output(MOUNT_BACKUP)
    machine.wait("ls /backup/kv/*/*.base")


def check_units_do_not_wait_for_a_host_of_an_external_cluster(machine):
    write(
        machine.root / "etc/kvstore/up.env", "OPTIONS=--endpoints 127.0.0.1:2379 --listen :80 --engine none"
    )
    machine.check_output("systemctl enable --now kvstore-up; systemctl start kvstore-backup")


def test_units_wait_for_each_missing_dependency(machine):
    check_archive_setting_warns_only_if_the_unit_cannot_write(machine)
    check_archive_follows_a_replaced_volume(machine)
    check_units_wait_for_a_late_host(machine)
    check_failed_snapshot_is_a_finding_until_one_succeeds(machine)
    check_missing_snapshot_volume_is_a_finding(machine)
    check_sites_are_served_without_the_private_address_and_the_volumes(machine)
    check_sites_are_served_while_the_engine_hangs_and_the_status_port_is_taken(machine)
    check_units_use_a_late_standalone_member_by_default(machine)
    check_units_do_not_wait_for_a_host_of_an_external_cluster(machine)
