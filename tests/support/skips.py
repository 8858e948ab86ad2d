"""Summarizes why tests were skipped."""

import re
from collections import Counter

from tools.launcher.programs import package_rows


def summary(reasons):
    """Returns a few lines for the reasons of all skipped tests, with one command that installs what is missing."""
    counts, packages = Counter(), set()
    for reason in reasons:
        if match := re.search(r"`apt-get install (\S+)`", reason):
            packages.add(match[1])
            counts["a Debian package is missing"] += 1
        elif reason.startswith("root is required"):
            counts["root is required"] += 1
        else:
            counts[reason.removeprefix("Skipped: ")] += 1
    lines = [f"{count} skipped: {reason}" for reason, count in counts.most_common()]
    if packages:
        # A test reports only the first program that it lacks, so the command installs a whole group.
        *_, group = (group for group, package, *_ in package_rows() if package in packages or group == "test")
        lines.append(f"Missing packages: {', '.join(sorted(packages))}")
        lines.append(f"To install them, run: sudo tools/install-packages {group}")
    return lines
