"""Tests the lowest and the newest allowed version of each dependency, and writes docs/generated/versions.md.

    python -m tests.system.versions CPYTHON...    for example, 3.15

Each environment contains only kvstore and its dependencies. It runs the examples of README.md and
docs/tutorials/python.md, and `kvctl check guarantees` against a new member. With the newest versions, it also runs the
unit tests. The program exits at the first failure.

`uv` must be on PATH, because pip cannot select the lowest versions. uv also downloads any missing CPython.
"""

import datetime
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.system.installed import copy_tracked, run_examples

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/generated/versions.md"
RESOLUTIONS = {"lowest": "lowest-direct", "newest": "highest"}
UNIT_TESTS = (
    "-q -n auto --dist worksteal tests/unit tests/compat/released --ignore tests/unit/benchmarks".split()
)
GUARANTEES = """
from kvstore.testing import running_member
import subprocess
with running_member() as member:
    words = ["kvctl", "check", "guarantees", "--for", "5s", "--endpoints", member.endpoint]
    subprocess.run(words, check=True)
"""


def main(*pythons):
    installed = {}
    with tempfile.TemporaryDirectory(prefix="kvstore-versions-") as folder:
        home = Path(folder)
        copy_tracked(home / "source")  # a copy, so that a stale build/ directory is not reused
        uncompiled_env = {**os.environ, "KVSTORE_COMPILE": "0"}  # one wheel for every CPython version
        _run("uv", "build", "--quiet", "--wheel", "--out-dir", home, home / "source", env=uncompiled_env)
        [wheel] = home.glob("*.whl")
        for version in pythons:
            for name, resolution in RESOLUTIONS.items():
                print(f"CPython {version}, the {name} releases", flush=True)
                directory = home / f"{version}-{name}"
                _run("uv", "venv", "--quiet", "--python", version, directory / "venv")
                # Compile bytecode as pip does. Otherwise the programs' first start would exceed kvctl's timeout.
                install = ["uv", "pip", "install", "--quiet", "--only-binary=:all:", "--compile-bytecode"]
                install.append(f"--python={directory}/venv")
                _run(*install, "--resolution", resolution, "--requirements", ROOT / "pyproject.toml")
                _run(*install, "--no-deps", wheel)
                environment = {"PATH": f"{directory}/venv/bin:{os.defpath}", "HOME": str(directory)}
                run_examples(directory, environment, is_compiled=False)
                _run("python", "-c", GUARANTEES, env=environment)
                freeze_output = _run("uv", "pip", "freeze", "--quiet", "--python", directory / "venv").lower()
                installed[version, name] = dict(re.findall(r"^([\w-]+)==(.*)", freeze_output, re.MULTILINE))
                if name == "newest":
                    _run(*install, "--requirements", ROOT / "pyproject.toml", "--extra", "light")
                    # As with an editable installation, child processes of the tests can import `tests`. The
                    # underscore sorts this file before that of coverage.py, which loads a plugin from there.
                    (directory / f"venv/lib/python{version}/site-packages/_tree.pth").write_text(str(ROOT))
                    _run(directory / "venv/bin/python", "-m", "pytest", *UNIT_TESTS, cwd=ROOT)
    PAGE.write_text(page(installed))


def page(installed):
    """Returns the text of the page. `installed` maps (CPython version, "lowest" or "newest") to the version of each
    package by name."""
    versions = list(dict.fromkeys(version for version, _ in installed))
    columns = [*((version, "lowest") for version in versions), (versions[-1], "newest")]
    head = ["dependency", "allowed", *(f"lowest, CPython {version}" for version in versions), "newest"]
    rows = [head, ["---"] * len(head)]
    for requirement in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        name, allowed = re.match(r"([\w-]+)(?:\[\w+\])?([^;]*)", requirement).groups()
        rows.append([name, f"`{allowed}`", *(installed[column][name.lower()] for column in columns)])
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    return (
        "# Tested dependency versions\n\n"
        "`make versions` writes this page. For each CPython version, it installs kvstore twice: with the lowest "
        "allowed dependency versions that have a wheel, and with the newest. It then runs the examples of the README "
        "and the "
        "[Python client](../tutorials/python.md), and `kvctl check guarantees`. With the newest versions, it also runs "
        "the unit tests.\n\n"
        f"Last run: {datetime.date.today()}.\n\n{table}"
    )


def _run(*words, **settings):
    result = subprocess.run(words, stdout=subprocess.PIPE, text=True, **settings)
    if result.returncode:
        sys.exit(f"{' '.join(map(str, words[:4]))} … exited with status {result.returncode}\n{result.stdout}")
    return result.stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
