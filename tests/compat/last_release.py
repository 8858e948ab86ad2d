"""The release whose programs must keep working, and the differences from it that the changelog permits."""

import re
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

LAST_RELEASE, LAST_VERSION = "41cb928f", "0.9.0"
INTENDED = tomllib.loads((Path(__file__).parent / "previous/intended.toml").read_text())


def upgrade_steps():
    """Returns the step for each change in the changelog's table of upgrade steps from the last release."""
    changelog = (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
    section = changelog.partition(f"### Upgrading from {LAST_VERSION}\n")[2].partition("\n#")[0]
    return dict(re.findall(r"(?m)^\| (.+?) \| (\S.*) \|$", section)[1:])


def is_intended(name):
    """Returns whether intended.toml lists a difference under a change that has an upgrade step."""
    changes = upgrade_steps()
    return any(
        any(quotation in change for change in changes) and any(fnmatchcase(name, each) for each in patterns)
        for quotation, patterns in INTENDED.items()
    )
