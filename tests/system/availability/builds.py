"""The compiled versions of the product that the rows run."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.compat.previous.builds import ROOT, export


class Product(NamedTuple):
    """The version under test."""

    tree: Path
    """Its source tree, with the files in deploy/."""
    wheel: Path
    bin: Path
    """The directory of the programs in an environment that has the wheel."""


def build_release(commit):
    """Returns the source tree and the compiled wheel of a commit."""
    full_id = subprocess.check_output(["git", "rev-parse", "--verify", commit], cwd=ROOT, text=True).strip()
    tree = ROOT / ".cache" / f"release-{full_id}"
    if not any(tree.glob("dist/*.whl")):
        print(f"Compiling {commit}, which takes a few minutes.", flush=True)
        shutil.rmtree(tree, ignore_errors=True)
        export(full_id, tree)
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir=dist", "."]
        subprocess.run(pip, cwd=tree, check=True)
    return tree, next(tree.glob("dist/*.whl"))
