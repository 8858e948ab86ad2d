"""python -m tests.system.versions CPYTHON…: the lowest and the newest release of each dependency that pyproject.toml
allows, with each CPython, such as 3.12. Writes docs/generated/versions.md.

Each environment has the product alone. It runs the examples of README.md and docs/tutorials/python.md, and `kvctl check
guarantees` on a member of its own. With the newest releases, the unit tests follow. The first failure ends the program.
`uv` has to be on PATH: pip cannot choose the lowest releases. It also brings the CPythons that are not here.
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
    chosen = {}
    with tempfile.TemporaryDirectory(prefix="kvstore-versions-") as folder:
        home = Path(folder)
        copy_tracked(home / "source")  # else a folder build/ in the tree would be used again
        pure = {**os.environ, "KVSTORE_COMPILE": "0"}  # for every Python
        _run("uv", "build", "--quiet", "--wheel", "--out-dir", home, home / "source", env=pure)
        [wheel] = home.glob("*.whl")
        for version in pythons:
            for name, resolution in RESOLUTIONS.items():
                print(f"CPython {version}, the {name} releases", flush=True)
                place = home / f"{version}-{name}"
                _run("uv", "venv", "--quiet", "--python", version, place / "venv")
                # With bytecode, as pip: the first start of all programs at once would take longer than kvctl waits.
                install = ["uv", "pip", "install", "--quiet", "--only-binary=:all:", "--compile-bytecode"]
                install.append(f"--python={place}/venv")
                _run(*install, "--resolution", resolution, "--requirements", ROOT / "pyproject.toml")
                _run(*install, "--no-deps", wheel)
                environment = {"PATH": f"{place}/venv/bin:{os.defpath}", "HOME": str(place)}
                run_examples(place, environment, is_compiled=False)
                _run("python", "-c", GUARANTEES, env=environment)
                frozen = _run("uv", "pip", "freeze", "--quiet", "--python", place / "venv").lower()
                chosen[version, name] = dict(re.findall(r"^([\w-]+)==(.*)", frozen, re.MULTILINE))
                if name == "newest":
                    _run(*install, "--requirements", ROOT / "pyproject.toml", "--extra", "light")
                    _run(place / "venv/bin/python", "-m", "pytest", *UNIT_TESTS, cwd=ROOT)
    PAGE.write_text(page(chosen))


def page(chosen):
    """chosen: (CPython, "lowest" or "newest") -> releases by name."""
    versions = list(dict.fromkeys(version for version, _ in chosen))
    columns = [*((version, "lowest") for version in versions), (versions[-1], "newest")]
    head = ["dependency", "allowed", *(f"lowest, CPython {version}" for version in versions), "newest"]
    rows = [head, ["---"] * len(head)]
    for needed in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        if "python_version" in needed:  # a higher bound with one CPython, which its column shows
            continue
        name, allowed = re.match(r"([\w-]+)(?:\[\w+\])?([^;]*)", needed).groups()
        rows.append([name, f"`{allowed}`", *(chosen[column][name.lower()] for column in columns)])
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
    done = subprocess.run(words, stdout=subprocess.PIPE, text=True, **settings)
    if done.returncode:
        sys.exit(f"{' '.join(map(str, words[:4]))} … ended with {done.returncode}\n{done.stdout}")
    return done.stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
