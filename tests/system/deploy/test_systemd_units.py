"""deploy/systemd read by systemd itself, offline. test_systemd_boot.py starts the units."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tools.launcher.programs import require_program

UNITS = Path(__file__).parents[3] / "deploy" / "systemd"
SERVICES = sorted(UNITS.glob("*.service"))
EXPOSURE_LIMIT = 20  # tenths, of 100; systemd says "OK" below 50


def test_systemd_understands_every_line(tmp_path):
    analyze = require_program("systemd-analyze")
    shutil.copytree("/usr/lib/systemd/system", tmp_path / "usr/lib/systemd/system", symlinks=True)
    programs = tmp_path / "usr/bin"
    programs.mkdir()
    for name in ("kvstore", "kvctl", "sleep"):
        (programs / name).write_text("#!/bin/sh\n")
        (programs / name).chmod(0o755)
    own = tmp_path / "etc/systemd/system"
    own.mkdir(parents=True)
    for unit in [*SERVICES, *UNITS.glob("*.timer")]:
        shutil.copy(unit, own)
    (own / "web.service").write_text("[Service]\nExecStart=sleep 9\n")
    names = [unit.name.replace("@.", "@web.") for unit in own.iterdir()]
    command = [analyze, "verify", f"--root={tmp_path}", "--man=no", *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")  # it only warns of a key that it does not know


@pytest.mark.parametrize("unit", SERVICES, ids=lambda unit: unit.stem)
def test_systemd_units_are_sandboxed(unit):
    command = [
        require_program("systemd-analyze"),
        "security",
        "--offline=true",
        f"--threshold={EXPOSURE_LIMIT}",
    ]
    done = subprocess.run(
        [*command, "--json=short", "--no-pager", str(unit)], capture_output=True, text=True, timeout=60
    )
    exposed = [each["name"] for each in json.loads(done.stdout) if each["set"] is False]
    assert done.returncode == 0, exposed
