"""Prints line and branch coverage by package, from the output of `coverage json`.

python -m tests.support.coverage.report FILE
"""

import json
import sys
from collections import Counter, defaultdict
from pathlib import Path

PACKAGE_DEPTH = 3
"""Deeper packages count toward their ancestor at this depth, such as kvstore.services.routing."""
COLUMNS = (("covered_lines", "num_statements"), ("covered_branches", "num_branches"))


def row(name, counts):
    cells = (
        f"{counts[total]:10}{counts[covered] / counts[total]:9.1%}" if counts[total] else f"{0:10}{'-':>9}"
        for covered, total in COLUMNS
    )
    return f"{name:36}{''.join(cells)}"


def main(path):
    report = json.loads(Path(path).read_text())
    packages = defaultdict(Counter)
    for name, file in report["files"].items():
        package = ".".join(Path(name).parent.parts[:PACKAGE_DEPTH])
        packages[package].update({key: file["summary"][key] for column in COLUMNS for key in column})
    print(f"{'package':36}{'lines':>10}{'covered':>9}{'branches':>10}{'covered':>9}")
    for name, counts in [*sorted(packages.items()), ("total", report["totals"])]:
        print(row(name, counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
