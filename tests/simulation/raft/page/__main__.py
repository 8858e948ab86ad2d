"""python -m tests.simulation.raft.page PYODIDE DIRECTORY builds the page as static files in DIRECTORY.

PYODIDE is the directory of the npm package `pyodide`.
"""

import importlib
import shutil
import sys
import zipfile
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[3]
CONSOLE = ROOT / "kvstore/member/console/files"
CONSOLE_FILES = ("console.css", "dom.js", "theme.js", "icon.svg")
PYODIDE_FILES = (
    "pyodide.mjs",
    "pyodide.asm.mjs",
    "pyodide.asm.wasm",
    "pyodide-lock.json",
    "python_stdlib.zip",
)


def build(pyodide, directory):
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(HERE / "files", directory)
    for name in CONSOLE_FILES:
        shutil.copy(CONSOLE / name, directory)
    (directory / "pyodide").mkdir()
    for name in PYODIDE_FILES:
        shutil.copy(pyodide / name, directory / "pyodide")
    with zipfile.ZipFile(directory / "code.zip", "w", zipfile.ZIP_DEFLATED) as code:
        for path in imported_files():
            code.write(path, path.relative_to(ROOT))


def imported_files():
    """Returns the files of all project modules that world.py imports."""
    sys.modules["google"] = None  # the page has no protobuf, so importing it must fail here
    importlib.import_module("tests.simulation.raft.page.world")
    modules = [sys.modules[name] for name in sorted(sys.modules)]
    files = [Path(module.__file__) for module in modules if getattr(module, "__file__", None)]
    # Pyodide is Python 3.14, which cannot parse this file's lazy import. A namespace package serves as well.
    files.remove(ROOT / "kvstore/__init__.py")
    return [file for file in files if file.is_relative_to(ROOT) and ".venv" not in file.parts]


if __name__ == "__main__":
    build(*map(Path, sys.argv[1:]))
