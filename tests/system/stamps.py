"""Remembers on which files each long suite has passed, so that `make release` repeats only what is missing.

    python -m tests.system.stamps MODULE COMMAND...    stamps a suite whose code is MODULE
    pytest -p tests.system.stamps                      stamps each test

With RESUME=1, whatever has a stamp is skipped. Only a checkout without uncommitted changes reads or writes stamps.

Invariant: a stamp covers everything that can change the result. That is every file outside SUPPORT, the installed
packages, and those files of SUPPORT that the suite refers to, directly or not.
"""

import ast
import functools
import hashlib
import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path, PurePosixPath

import pytest

CODE = ("tests", "tools", "benchmarks")
SUPPORT = re.compile(rf"({'|'.join(CODE)})/.*|docs/.*|[^/]*\.md")
"""The test code and the manual. Any other file counts as part of the product, and so is an input of every suite."""
VARIABLES = ("DEPTH", "SEED", "SERVER_PROGRAM", "STAND_IN", "TEST_SERVERS")
"""The environment variables that change what the tests run."""


class Stamps:
    """The stamps of the commit that is checked out in `root`."""

    def __init__(self, root):
        self._root, self._directory = root, root / ".cache/stamps"
        self._commit = self._clean_commit()
        entries = (line.split("\t") for line in self._git("ls-tree", "-rz", "HEAD").split("\0") if line)
        self._blobs = {path: description for description, path in entries}
        packages = sorted(f"{each.name} {each.version}" for each in importlib.metadata.distributions())
        product = {path: blob for path, blob in self._blobs.items() if not SUPPORT.fullmatch(path)}
        values = [os.environ.get(name) or None for name in VARIABLES]  # `make SEED=` exports an empty one.
        self._common = repr((product, sys.version, packages, values))
        self._references = functools.cache(self._find_references)
        self._digest = functools.cache(self._compute_digest)

    def has(self, path, name):
        """Returns whether the test or suite `name`, whose code is the file `path`, has passed on today's inputs."""
        return bool(self._commit) and self._file(path, name).exists()

    def add(self, path, name):
        if self._commit and self._commit == self._clean_commit():
            self._directory.mkdir(parents=True, exist_ok=True)
            self._file(path, name).write_text(f"{name} passed on {self._commit}")

    def _git(self, *words):
        return subprocess.check_output(["git", *words], cwd=self._root, text=True)

    def _clean_commit(self):
        return (
            ""
            if self._git("--no-optional-locks", "status", "--porcelain")
            else self._git("rev-parse", "HEAD")
        )

    def _file(self, path, name):
        return self._directory / hashlib.sha256(f"{self._digest(path)} {name}".encode()).hexdigest()

    def _compute_digest(self, path):
        inputs, unread = set(), {path}
        while unread:
            inputs |= unread
            unread = {
                found for each in unread if each.endswith(".py") for found in self._references(each)
            } - inputs
        blobs = [(each, self._blobs[each]) for each in sorted(inputs)]
        return hashlib.sha256(repr((self._common, blobs)).encode()).hexdigest()

    def _find_references(self, path):
        """Returns the modules that a module imports or names, its packages, and the data that it may read."""
        source, parents = (self._root / path).read_text(), PurePosixPath(path).parents
        names = set(re.findall(rf"\b(?:{'|'.join(CODE)})(?:[./][\w-]+)+", source))
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ImportFrom):
                names |= {f"{node.module}.{alias.name}" for alias in node.names}
        stems = {"/".join(re.split("[./]", name)[:length]) for name in names for length in range(1, 9)}
        found = {stem + suffix for stem in stems for suffix in ("", ".py", "/__init__.py", "/__main__.py")}
        found |= {f"{parent}/{name}" for parent in parents for name in ("__init__.py", "conftest.py")}
        found |= self._data
        if re.search(r"""["']docs\b|\.md["']""", source):
            found |= {each for each in self._blobs if each.startswith("docs/") or each.endswith(".md")}
        return {each for each in found if each in self._blobs and SUPPORT.fullmatch(each)}

    @functools.cached_property
    def _data(self):
        """The fixtures and scripts among the test code. Tests compute their paths, so any test may read each."""
        return {path for path in self._blobs if path.startswith(CODE) and not path.endswith((".py", ".md"))}


class Plugin:
    """Stamps each test that passes, and with RESUME=1 skips those that have a stamp."""

    def __init__(self, config):
        self._config, self._stamps, self._passed = config, Stamps(config.rootpath), set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        if os.environ.get("RESUME"):
            stamped = {
                item for item in items if self._stamps.has(item.nodeid.partition("::")[0], item.nodeid)
            }
            for item in stamped:
                item.add_marker(pytest.mark.skip(reason="it has passed on the same files"))

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and report.passed:
            self._passed.add(report.nodeid)
        is_finished = report.when == "teardown" and report.passed and report.nodeid in self._passed
        if is_finished and not hasattr(self._config, "workerinput"):
            self._stamps.add(report.nodeid.partition("::")[0], report.nodeid)


def pytest_configure(config):
    config.pluginmanager.register(Plugin(config))


def main(module, *command):
    stamps, path = Stamps(Path.cwd()), f"{module.replace('.', '/')}/__main__.py"
    if os.environ.get("RESUME") and stamps.has(path, module):
        print(f"{module} has passed on the same files.")
        return 0
    if (status := subprocess.call(command)) == 0:
        stamps.add(path, module)
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
