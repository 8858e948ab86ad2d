"""docs/how-to/systemd.md, followed on a machine whose process 1 is a real systemd."""

import re
import shutil
import time

import pytest

from tests.system.containers.image import ROOT, wheels
from tests.system.deploy.booted import booted
from tests.system.installed import copy_tracked
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(900)]
PAGE = (ROOT / "docs/how-to/systemd.md").read_text()
INSTALL, ANNOUNCE, ROUTE = re.findall(r"```sh root\n(.*?)```", PAGE, re.DOTALL)
WEB = "[Service]\nExecStart=python3 -m http.server 80\n"


@pytest.fixture(scope="module")
def machine():
    require_root("boot a system with systemd-nspawn")
    with booted() as made:
        copy_tracked(made.root / "src")
        shutil.copytree(wheels(), made.root / "src" / "wheels")
        offline = "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/src/wheels KVSTORE_COMPILE=0"
        made.done(f"cd /src; {offline}; {INSTALL}", 600.0)
        yield made


def property_of(machine, unit, name):
    return machine.done(f"systemctl show --value -p {name} {unit}").strip()


def test_a_member_serves_and_is_started_again_when_it_dies_or_hangs(machine):
    machine.done("kvctl put greeting hello")
    machine.done("mkdir -p /etc/systemd/system/kvstore.service.d")
    machine.done("printf '[Service]\\nWatchdogSec=3s\\n' > /etc/systemd/system/kvstore.service.d/quick.conf")
    machine.done("systemctl daemon-reload; systemctl restart kvstore")
    time.sleep(4)  # longer than the watchdog waits
    assert property_of(machine, "kvstore", "NRestarts") == "0"
    for count, name in ((1, "KILL"), (2, "STOP")):
        machine.done(f"systemctl kill --kill-whom=main --signal={name} kvstore")
        wait_for(lambda: property_of(machine, "kvstore", "NRestarts") == str(count), f"SIG{name}", 60.0)  # noqa: B023
        wait_for(lambda: property_of(machine, "kvstore", "ActiveState") == "active", "it serves", 60.0)
        assert machine.done("kvctl get greeting") == "greeting\nhello\n"
    machine.done("systemctl stop kvstore")
    assert property_of(machine, "kvstore", "Result") == "success"
    machine.done("systemctl start kvstore")


def test_invalid_setting_can_be_corrected(machine):
    settings = "/etc/kvstore/member.env"
    machine.done(f"mkdir -p /etc/kvstore; echo ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:4001 > {settings}")
    machine.done("systemctl restart kvstore; kvctl --endpoints 127.0.0.1:4001 get greeting")
    machine.done(f"echo KVSTORE_QUOTA_BACKEND_BYTES=much > {settings}")
    assert machine.run("systemctl restart kvstore").returncode != 0
    machine.done(f"rm {settings}")
    wait_for(lambda: property_of(machine, "kvstore", "ActiveState") == "active", "it is tried again", 60.0)


def test_the_timer_saves_snapshots(machine):
    assert property_of(machine, "kvstore-backup.timer", "Triggers") == "kvstore-backup.service"
    assert property_of(machine, "kvstore-backup.timer", "ActiveState") == "active"
    machine.done("echo KEEP=1 > /etc/kvstore/kvctl.env; systemctl start kvstore-backup; sleep 1")
    machine.done("systemctl start kvstore-backup")
    (saved,) = machine.done("ls /var/lib/kvstore-backups").split()
    assert machine.done(f"kvctl snapshot status /var/lib/kvstore-backups/{saved}")


def test_a_service_is_withdrawn_before_it_stops(machine):
    (machine.root / "etc/systemd/system/nginx.service").write_text(WEB)
    machine.done(f"systemctl daemon-reload; {ANNOUNCE}")

    def announced():
        return "127.0.0.1:80" in machine.done("kvctl services list nginx -w json")

    wait_for(announced, "it is announced", 60.0)
    machine.done(ROUTE)
    request = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:8080/').status)"
    wait_for(lambda: machine.run(f'python3 -c "{request}"').stdout == "200\n", "it is routed to", 60.0)
    machine.done("systemctl stop nginx")
    assert not announced()
    log = machine.done("journalctl --no-pager -o cat -u nginx -u kvstore-announce@nginx")
    assert log.index("withdrawn") < log.index("Stopping nginx.service")
    machine.done("systemctl start nginx")
    wait_for(announced, "and comes back with the service", 60.0)
    machine.done("systemctl kill --signal=KILL nginx")
    wait_for(lambda: not announced(), "it died")
