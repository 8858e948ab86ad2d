"""Runs rows of the availability table on a compiled wheel, and exits with status 1 unless all are as expected.

    python -m tests.system.availability --wheel dist/kvctl-*.whl restart-one 'cut-*'
    python -m tests.system.availability --release 41cb928f

With STAND_IN=1, a fake engine replaces Docker in the rows that only use `docker restart`.
"""

import argparse
import datetime
import fnmatch
import json
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compat.previous.builds import ROOT
from tests.system import with_wheel
from tests.system.availability import table
from tests.system.availability.builds import Product, build_release
from tests.system.availability.rows import ROWS
from tools.launcher.hosts import OWN_NAMESPACES, require_namespaces
from tools.launcher.programs import NO_SLOW_LEADER_TRANSFER, MissingRequirement, clean_environment

ROW_LIMIT_S = 600
"""The seconds after which a row counts as hung. Four deployments on three hosts take minutes on two busy cores."""


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="a name or a pattern (default: all rows)")
    product = parser.add_mutually_exclusive_group(required=True)
    product.add_argument("--wheel", type=Path, help="a compiled wheel of this checkout")
    product.add_argument("--release", metavar="COMMIT", help="a commit, which is compiled once into .cache")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="concurrent rows (default: one per core)"
    )
    parser.add_argument("--record", action="store_true", help="publish the results in docs/")
    arguments = parser.parse_args()
    if unknown := [pattern for pattern in arguments.rows if not fnmatch.filter(ROWS, pattern)]:
        parser.error(f"no row matches {unknown[0]!r}; the rows are {', '.join(ROWS)}")
    arguments.is_publishable = not (arguments.release or arguments.rows or os.environ.get("STAND_IN"))
    if arguments.record and not arguments.is_publishable:
        parser.error("--record needs all rows, a wheel of this checkout and a real engine")
    return arguments


def run_row(name, product, directory):
    """Runs a row, prints its result and returns it. The row's files are kept only if the result is unexpected."""
    directory.mkdir()
    command = [sys.executable, "-m", f"{__package__}.one_row", name, *product, directory]
    # The members run with their real defaults.
    environment = {
        name: value for name, value in clean_environment().items() if name not in NO_SLOW_LEADER_TRANSFER
    }
    with (directory / "row.log").open("w") as log:
        limit = ["timeout", "--signal=KILL", str(ROW_LIMIT_S)]
        subprocess.run([*limit, *OWN_NAMESPACES, *command], cwd=ROOT, env=environment, stdout=log, stderr=log)
    file, unfinished = directory / "result.json", {"cells": {}, "error": "the row did not finish"}
    result = json.loads(file.read_text()) if file.exists() else unfinished
    violations = table.violations(name, result)
    lines = [table.summary(name, result), *(f"  FAILED: {text}" for text in violations)]
    if violations:
        lines.append(f"  logs: {directory}")
    else:
        shutil.rmtree(directory)
    print("\n".join(lines), flush=True)
    return result


def save(results, wheel):
    version, today = wheel.name.split("-")[1], datetime.date.today()
    source = f"version {version} with its unreleased changes" if is_unreleased() else f"version {version}"
    contents = {"source": f"{source}, on {os.cpu_count()} cores ({today})", "rows": results}
    table.LAST_RUN.parent.mkdir(exist_ok=True)
    table.LAST_RUN.write_text(json.dumps(contents, indent=1) + "\n")


def is_unreleased():
    return "\n## Unreleased\n" in (ROOT / "CHANGELOG.md").read_text()


def main():
    arguments = parse_arguments()
    try:
        require_namespaces()
    except MissingRequirement as problem:
        return str(problem)
    names = [name for name in ROWS if any(fnmatch.fnmatch(name, one) for one in arguments.rows or ["*"])]
    tree, wheel = build_release(arguments.release) if arguments.release else (ROOT, arguments.wheel)
    for site in {ROWS[name].site for name in names}:
        site.prepare()
    directory = Path(tempfile.mkdtemp(prefix="rows-"))
    directory.chmod(0o755)  # `kvctl up` runs its proxy as another user.
    python = with_wheel.install(wheel, directory / "venv")
    if subprocess.run([python, "-c", with_wheel.IS_COMPILED_WHEEL], cwd=directory).returncode:
        return f"{wheel} is not a compiled wheel: `tools/install-packages build` installs the compiler"
    product = Product(tree, wheel.resolve(), python.parent)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        results = dict(zip(names, pool.map(lambda name: run_row(name, product, directory / name), names)))
    if failed := [name for name in names if table.violations(name, results[name])]:
        return f"{len(failed)} of {len(names)} rows are not as expected: {' '.join(failed)}"
    if arguments.is_publishable:
        save(results, wheel)
    if arguments.record:
        table.publish(table.LAST_RUN)
    shutil.rmtree(directory)
    print("All rows are as expected.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
