"""Reads the manuals of earlier releases from the git history."""

import functools
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]
RELEASES = {
    "0.2.0": "83926786",
    "0.3.0": "040c5237",
    "0.4.0": "02b32844",
    "0.5.0": "60ddc0de",
    "0.6.0": "a7f2c0cd",
    "0.7.0": "70925d2f",
}


@functools.cache
def pages(release):
    """Returns the text of each page that has a Python example, by its path."""

    def git(*arguments):
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)

    names = git("grep", "-l", "^ *```python$", RELEASES[release], "--", "README.md", "docs/*.md").split()
    return {name.partition(":")[2]: git("show", name) for name in names}
