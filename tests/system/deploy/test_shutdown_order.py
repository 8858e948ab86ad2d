"""Checks the order of kvstore-up and the engines under a real systemd, with the shipped units and stand-in programs."""

import shutil

import pytest

from tests.system.containers.image import ROOT
from tests.system.deploy.booted import booted
from tools.launcher.programs import require_root
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(900)]
PAGE = (ROOT / "docs/how-to/production.md").read_text()
INSTALL = "\n".join(
    line for line in PAGE.splitlines() if line.startswith("install ") and "deploy/systemd/" in line
)
STOPS = "var/lib/kvstore-up/stops"
PROGRAM = f"""#!/usr/bin/python3
import os, signal, socket, sys, time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGHUP])
open("/{STOPS}." + sys.argv[1], "w").close()
if address := os.environ.get("NOTIFY_SOCKET"):
    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1\\nWATCHDOG_USEC=900000000", address)
signal.sigwait([signal.SIGTERM, signal.SIGHUP])
time.sleep(2 if sys.argv[1] == "up" else 0)
with open("/{STOPS}", "a") as stops:
    print(sys.argv[1], file=stops)
"""
UNITS = {
    "docker": "ExecStartPre=sh -c 'while [ -e /hang ]; do sleep 0.1; done'",
    "podman-restart": "",
    "quadlet": "[Unit]\nBefore=kvstore-up-stop.service",
}


def test_containers_outlast_the_proxy_but_are_otherwise_independent():
    require_root("boot a system with systemd-nspawn")
    with booted() as machine:
        root, run = machine.root, machine.check_output
        shutil.copytree(ROOT / "deploy/systemd", root / "deploy/systemd")
        (root / "usr/bin/kvctl").write_text(PROGRAM)
        for name, lines in UNITS.items():
            text = f"[Service]\nType=notify\nExecStart=kvctl {name}\n{lines}\n"
            (root / f"etc/systemd/system/{name}.service").write_text(text)
        run(f"cd /; chmod +x /usr/bin/kvctl; mkdir /etc/kvstore; touch /etc/kvstore/up.env /hang; {INSTALL}")

        def stops():
            return (root / STOPS).read_text().split()

        run("systemctl daemon-reload; systemctl start --no-block docker; systemctl start kvstore-up")
        assert run("systemctl show -P ActiveState docker") == "activating\n"
        run(f"rm /hang; systemctl start {' '.join(UNITS)}; systemctl restart docker")
        # An upgrade finds kvstore-up running alone, and only restarts it.
        run("systemctl stop kvstore-up-stop")
        assert stops() == ["docker"]
        run("systemctl try-restart kvstore-up")
        assert stops() == ["docker", "up"]

        run(f": >/{STOPS}; systemd-run -r setsid -f systemd-run --scope --unit libpod-1 kvctl scope")
        wait_for((root / f"{STOPS}.scope").exists, "the container to start", 60)
        machine.run("systemctl poweroff")
        wait_for(lambda: set(stops()) == {"up", "scope", *UNITS}, lambda: f"more stops than {stops()}", 60)
        assert stops()[0] == "up"
