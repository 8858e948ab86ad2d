"""Installs a commit, or the checkout, uncompiled and with the libraries of the current environment."""

import subprocess
import sysconfig
import tomllib
import venv
from dataclasses import dataclass
from pathlib import Path

from tools.launcher.programs import BIN, VENV_PROGRAMS

ROOT = Path(__file__).parents[3]
PACKAGES = ("kvstore", "raft")


@dataclass(frozen=True)
class Build:
    """An installed version of the product."""

    tree: Path
    """The version's source tree, with its tests, manual and templates."""
    bin: Path
    """The directory of its `kvstore`, `kvctl` and `python`. Note that `python -m` prefers the working directory."""


def export(commit, tree):
    """Writes the files of a commit, or of the checkout if `commit` is None, into the new directory `tree`."""
    tree.mkdir(parents=True)
    checkout = "git ls-files -coz --exclude-standard | tar -c --ignore-failed-read --null -T -"
    command = ["git", "archive", commit] if commit else ["sh", "-c", checkout]
    subprocess.run(["tar", "-x"], cwd=tree, input=subprocess.check_output(command, cwd=ROOT), check=True)


def install(commit, directory):
    """Returns the Build of a commit, or of a copy of the checkout if `commit` is None, in a new directory."""
    build = Build(directory / "tree", directory / "bin")
    export(commit, build.tree)
    venv.create(directory, symlinks=True)
    (site_packages,) = directory.glob("lib/python*/site-packages")
    # Python reads no .pth file in a borrowed directory, so the checkout's editable installation stays hidden.
    (site_packages / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    for package in PACKAGES:
        (site_packages / package).symlink_to(build.tree / package)
    scripts = tomllib.loads((build.tree / "pyproject.toml").read_text())["project"]["scripts"]
    for name, entry_point in scripts.items():
        module, function = entry_point.split(":")
        call = f"if __name__ == '__main__': raise SystemExit({function}())"
        (build.bin / name).write_text(f"#!{build.bin}/python\nfrom {module} import {function}\n{call}\n")
        (build.bin / name).chmod(0o755)
    for name in {*VENV_PROGRAMS} - {*scripts}:
        (build.bin / name).symlink_to(BIN / name)
    return build
