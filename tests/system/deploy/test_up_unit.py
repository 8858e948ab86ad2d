"""Follows the first sections of docs/how-to/up.md with the Debian package, a real systemd and Pebble."""

import shutil

import pytest

from tests.system.containers.image import ROOT
from tests.system.deploy.booted import booted, package
from tools.code_blocks import blocks
from tools.launcher.pebble import running_pebble
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1200)]
ENABLE, ANNOUNCE, ADD_USER = (
    block.text for block in blocks((ROOT / "docs/how-to/up.md").read_text()) if block.label == "root"
)


def test_the_unit_serves_an_announced_service_over_https(tmp_path, monkeypatch):
    require_root("boot a system with systemd-nspawn")
    # Commands in the machine would inherit this variable, and then not find the unit's context.
    monkeypatch.delenv("KVCTL_CONFIG")
    with booted() as machine, running_pebble(tmp_path, 80, enter=machine.enter_network) as pebble:
        shutil.copy(package(tmp_path), machine.root / "kvstore.deb")
        shutil.copy(pebble.server_ca, machine.root / "etc/pebble.pem")
        shutil.copy(pebble.root, machine.root / "etc/root.pem")
        flags = " ".join(pebble.flags).replace(str(pebble.server_ca), "/etc/pebble.pem")
        enable = ENABLE.replace("--acme-email admin@shop.example", flags)
        assert pebble.directory_url in enable
        machine.check_output("dpkg -i /kvstore.deb")
        machine.check_output(enable)
        machine.check_output(f"systemd-run python3 -m http.server 8000; exec >/announce.log 2>&1; {ANNOUNCE}")

        def unit_property(name):
            return machine.check_output(f"systemctl show --value -p {name} kvstore-up").strip()

        def wait_served():
            curl = "curl -sf --noproxy '*' --cacert /etc/root.pem --connect-to :443:127.0.0.1:443 https://shop.example/"
            wait_for(
                lambda: machine.run(curl).returncode == 0,
                lambda: machine.check_output("journalctl -u kvstore-up -n 20; cat /announce.log"),
                60,
            )

        wait_served()
        assert unit_property("StatusText") == "ready"
        assert "shop.example" in machine.check_output("kvctl services routes")
        machine.check_output(ADD_USER)
        machine.check_output("kvctl --certs-dir /var/lib/kvstore-up/certs/clients/shop services list shop")

        machine.check_output("systemctl kill --kill-whom=main --signal=KILL kvstore-up")
        wait_for(
            lambda: (unit_property("NRestarts"), unit_property("ActiveState")) == ("1", "active"),
            "the restart",
            60,
        )
        wait_served()
        assert pebble.issued_count == 1
        machine.check_output("systemctl stop kvstore-up")
        assert unit_property("Result") == "success"
        assert "the member has stopped" in machine.check_output("journalctl -u kvstore-up -n 10")
