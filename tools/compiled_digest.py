"""Prints a digest of everything that determines the compiled code: python -m tools.compiled_digest

`make test-wheel` records the digest when it passes, and CI compiles unless the record matches the tree. The digest
depends only on the content of files, so the decision is also right in a shallow clone, and after a rebase or a merge.
"""

from __future__ import annotations

import hashlib
import runpy
import tomllib
from pathlib import Path


def digest() -> str:
    """Returns the SHA-256 digest of the current directory's compiled modules, its setup.py and the version of mypyc."""
    setup = runpy.run_path("setup.py")
    modules = [path for library in setup["PATTERNS"] for path in setup["library_sources"](library)]
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    lines = [
        f"{hashlib.sha256(Path(path).read_bytes()).hexdigest()} {path}" for path in ["setup.py", *modules]
    ]
    return hashlib.sha256("\n".join(lines + project["optional-dependencies"]["compile"]).encode()).hexdigest()


if __name__ == "__main__":
    print(digest())
