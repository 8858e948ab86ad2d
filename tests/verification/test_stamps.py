"""A release repeats the tests that have failed or changed, and everything after a change of the product."""

import os
import subprocess
import sys

import pytest

from tests.support.pages import ROOT

RECORD = """from pathlib import Path
def record(name):
    with open("../ran", "a") as file:
        print(name, file=file)
    assert not Path("../fails", name).exists()
"""
FILES = {
    ".gitignore": ".cache\n__pycache__\n.pytest_cache\n",
    "pytest.ini": "",
    "kvstore/product.py": "",
    "docs/page.md": "",
    "tests/support.py": RECORD,
    "tests/program.py": "",
    "tests/fixture.json": "",
    "tests/test_a.py": "from tests import support\ndef test_a(): support.record('a')\n",
    "tests/test_b.py": "from tests.support import record\ndef test_b(): record('b')  # -m tests.program\n",
    "tests/suite/__main__.py": "from tests.support import record\nrecord('suite')\nPAGE = 'docs/page.md'\n",
}
EVERYTHING = {"a", "b", "suite"}


class Project:
    def __init__(self, directory):
        self.root, self.log, self.failures = directory / "project", directory / "ran", directory / "fails"
        self.failures.mkdir()
        for name, text in (
            FILES | {"tests/system/stamps.py": (ROOT / "tests/system/stamps.py").read_text()}
        ).items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
            (self.root / name).with_name("__init__.py").touch()
        subprocess.run(["git", "init", "--quiet"], cwd=self.root, check=True)
        self.commit()

    def commit(self):
        script = "git add -A && git -c user.name=a -c user.email=a@example.com commit --quiet -m change"
        subprocess.run(script, shell=True, cwd=self.root, check=True)

    def edit(self, name):
        with open(self.root / name, "a") as file:
            file.write("\n")

    def release(self, resume="1"):
        """Returns the names of the tests that ran."""
        self.log.write_text("")
        variables = os.environ | {"RESUME": resume, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": ""}
        suite = ["tests.system.stamps", "tests.suite", sys.executable, "-m", "tests.suite"]
        for words in (["pytest", "-p", "tests.system.stamps"], suite):
            subprocess.run([sys.executable, "-m", *words], cwd=self.root, env=variables, capture_output=True)
        return set(self.log.read_text().split())


@pytest.mark.slow
def test_only_what_has_failed_or_changed_is_repeated(tmp_path):
    project = Project(tmp_path)
    for name in ("b", "suite"):
        (project.failures / name).touch()
    assert project.release(resume="") == EVERYTHING
    for name in ("b", "suite"):
        (project.failures / name).unlink()
    assert [project.release(), project.release()] == [{"b", "suite"}, set()]
    for name, expected in {
        "tests/test_a.py": {"a"},
        "tests/program.py": {"b"},
        "docs/page.md": {"suite"},
        "tests/support.py": EVERYTHING,
        "tests/fixture.json": EVERYTHING,
        "kvstore/product.py": EVERYTHING,
    }.items():
        project.edit(name)
        project.commit()
        assert project.release() == expected, name
    project.edit("kvstore/product.py")
    assert project.release() == EVERYTHING, "an uncommitted change has no stamp"


@pytest.mark.slow
def test_an_empty_variable_counts_as_unset(tmp_path, monkeypatch):
    project = Project(tmp_path)
    monkeypatch.delenv("SEED", raising=False)
    assert project.release() == EVERYTHING
    for seed, expected in {"": set(), "2": EVERYTHING}.items():
        monkeypatch.setenv("SEED", seed)
        assert project.release() == expected
