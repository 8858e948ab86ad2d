"""Installs, upgrades and removes the Debian package under a real systemd, with and without a suitable Python."""

import os
import shutil
import subprocess
import sys

import pytest

from kvstore.version import VERSION
from tests.compat.previous.builds import export
from tests.system.debian import PYTHON_PREFIX
from tests.system.deploy.booted import booted, package
from tools.launcher.programs import require_root

pytestmark = [pytest.mark.deep, pytest.mark.timeout(1200)]
RELEASE_0_8 = "c95bbdfa"
"""The last release whose package uses Debian's python3."""
LINK = "/usr/local/bin/python3.15"
INTERPRETER = f"{PYTHON_PREFIX}/bin/python3.15"
INSTALL = "apt-get install -y /kvstore.deb"
RESTORE_PYTHON = f"chmod 755 {PYTHON_PREFIX}; rm -f {LINK}; ln -s {INTERPRETER} {LINK}"


def copied_to(directory):
    return f"mkdir -p {directory}; cp -a {PYTHON_PREFIX} {directory}/py; ln -sf {directory}/py/bin/python3.15 {LINK}"


UNSUITABLE = {
    "missing": (f"rm {LINK}", "neither /usr/local/bin nor /usr/bin has python3.15"),
    "dangling link": (f"ln -sf /gone {LINK}", "neither /usr/local/bin nor /usr/bin has python3.15"),
    "in /root": (copied_to("/root"), "links to /root/py/bin/python3.15"),
    "in /home": (copied_to("/home/ann"), "links to /home/ann/py/bin/python3.15"),
    "only for root": (f"chmod 700 {PYTHON_PREFIX}", f"an unprivileged user cannot run {LINK}"),
    "other version": (f"ln -sf /usr/bin/python3 {LINK}", "expected the standard build of CPython 3.15"),
    "wrapper script": (
        f"""rm {LINK}; printf '#!/bin/sh\\nexec {INTERPRETER} "$@"\\n' >{LINK}; chmod 755 {LINK}""",
        "or a symbolic link to it",
    ),
}
"""For each case, the script that makes Python unsuitable, and a part of the error message."""


@pytest.fixture(autouse=True)
def without_test_context(monkeypatch):
    monkeypatch.delenv("KVCTL_CONFIG")  # Commands in the machine would inherit it.


@pytest.fixture(scope="module")
def new_package(tmp_path_factory):
    require_root("boot a system with systemd-nspawn")
    return package(tmp_path_factory.mktemp("package"))


@pytest.fixture(scope="module")
def old_package(tmp_path_factory):
    """The package of 0.8.0, uncompiled, for this host's /usr/bin/python3."""
    tree = tmp_path_factory.mktemp("release") / "tree"
    export(RELEASE_0_8, tree)
    environment = os.environ | {"KVSTORE_COMPILE": "0", "PYTHON": "/usr/bin/python3"}
    script = '"$0" -m pip wheel --quiet --no-deps -w dist .; deploy/debian/build dist/*.whl dist'
    subprocess.run(["sh", "-ec", script, sys.executable], cwd=tree, env=environment, check=True)
    return next(tree.glob("dist/*.deb"))


def assert_rejected(machine, reason):
    result = machine.run(f"exec 2>&1; {INSTALL}")
    assert result.returncode != 0
    assert reason in result.stdout
    assert "Install Python 3.15 for all users" in result.stdout


def test_a_host_without_python_installs_the_package_after_getting_it(new_package):
    with booted() as machine:
        run = machine.check_output
        shutil.copy(new_package, machine.root / "kvstore.deb")
        run(f"rm {LINK}")
        assert_rejected(machine, UNSUITABLE["missing"][1])
        run("test ! -e /opt/kvstore")

        run(f"ln -s {INTERPRETER} /usr/bin; {INSTALL}; systemctl enable --now kvstore; kvctl put a b")
        assert run("readlink /opt/kvstore/bin/python3.15") == "/usr/bin/python3.15\n"
        assert run("dpkg --verify kvstore") == ""
        search = f"grep -rlF -e {sys.base_prefix}/ -e {new_package.parent} /opt/kvstore/{{bin,pyvenv.cfg}}"
        assert machine.run(search).returncode == 1, "the package has a path of the build host"

        # A new patch release of Python is often in another directory.
        run(f"mv {PYTHON_PREFIX} /opt/newer; ln -sf /opt/newer/bin/python3.15 /usr/bin")
        assert run("systemctl restart kvstore; kvctl get a") == "a\nb\n"

        run("rm /usr/bin/python3.15; apt-get remove -y kvstore")
        assert machine.run("systemctl is-active kvstore").stdout == "inactive\n"
        run("test ! -e /opt/kvstore; test -d /var/lib/kvstore/member.etcd")


@pytest.mark.parametrize("unit", ["kvstore", "kvstore-up"])
def test_an_upgrade_leaves_0_8_running_until_python_is_suitable(unit, new_package, old_package):
    with booted() as machine:
        run = machine.check_output
        shutil.copy(new_package, machine.root / "kvstore.deb")
        shutil.copy(old_package, machine.root / "old.deb")
        run("dpkg -i /old.deb; echo 'OPTIONS=--acme-email admin@shop.example' >/etc/kvstore/up.env")
        run(f"systemctl enable --now {unit}; kvctl put a b")
        state = f"systemctl show -P MainPID {unit}; dpkg --status kvstore; dpkg --verify kvstore; kvctl get a"
        before = run(state)
        for script, reason in UNSUITABLE.values():
            run(script)
            assert_rejected(machine, reason)
            assert run(state) == before
            run(RESTORE_PYTHON)

        run(INSTALL)
        assert VERSION in run("kvstore --version")
        assert run(f"readlink /proc/$(systemctl show -P MainPID {unit})/exe") == f"{INTERPRETER}\n"
        assert run("kvctl get a; ls /opt/kvstore/lib") == "a\nb\npython3.15\n"
        log = run(f"journalctl --no-pager -u {unit}")
        assert "Traceback" not in log and "Failed with result" not in log, log

        run("apt-get purge -y kvstore; test ! -e /opt/kvstore")
        assert machine.run(f"systemctl is-active {unit}").stdout == "inactive\n"
