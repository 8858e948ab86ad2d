"""Every test belongs to a make target, and no target passes because a requirement is missing."""

import logging
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support import pages, skips
from tests.support.makefiles import makefile_text
from tests.support.programs import run_kvctl
from tools.launcher.programs import VENV_PROGRAMS, MissingRequirement, debian_packages

ROOT = Path(__file__).parents[2]
NEEDS_NSPAWN = """
from tools.launcher.programs import require_program

def test_boot(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *arguments, **options: None)
    require_program("systemd-nspawn")
"""


def paths_run_in_full():
    """Returns the paths that `make verify` passes to pytest on the source, without deselecting any test."""
    commands = subprocess.check_output(["make", "--dry-run", "verify"], cwd=ROOT, text=True)
    paths = set()
    for line in commands.replace("\\\n", " ").splitlines():
        words = shlex.split(line.partition(" -m pytest ")[2], comments=True)
        if not any(re.match("-[mk]|--ignore|--deselect", word) for word in words):
            paths |= {path for word in words if word.startswith("tests") for path in ROOT.glob(word)}
    return paths


def test_every_test_file_belongs_to_a_verify_target():
    """Any file may get a `deep` test, which `make test` does not run, so this covers all of them."""
    covered = paths_run_in_full()
    files = (ROOT / "tests").rglob("test_*.py")
    assert [str(path.relative_to(ROOT)) for path in files if covered.isdisjoint({path, *path.parents})] == []


def matrix_of(workflow):
    jobs = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]
    return jobs[workflow]["strategy"]["matrix"]


def test_the_nightly_workflow_has_a_job_for_every_verify_target():
    suites = re.findall(r"^verify-(\w+):", makefile_text(), re.MULTILINE)
    assert sorted([*matrix_of("verify")["suite"], "speed"]) == sorted(suites)  # previous includes speed


@pytest.fixture
def ci_targets(tmp_path):
    """Returns a function that runs .ci/run in a tree with stub programs, and returns the arguments of each make."""
    stubs = {
        "tools/install-packages": "#!/bin/sh\n",
        "bin/make": '#!/bin/sh\necho "$@" >&2\n',
    }
    for name, text in {**stubs, ".ci/run": (ROOT / ".ci/run").read_text()}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def targets(*job):
        environment = {"PATH": f"{tmp_path}/bin:{os.defpath}"}
        result = subprocess.run(
            [tmp_path / ".ci/run", *job], env=environment, capture_output=True, text=True, check=True
        )
        return [line.split() for line in result.stderr.splitlines()]

    return targets


def test_the_ci_jobs_share_only_the_environment_and_together_run_everything(ci_targets):
    def targets(*job):
        return {word for words in ci_targets(*job) for word in words if not word.startswith("-")}

    source, wheel = map(targets, matrix_of("ci")["job"])
    assert {"demo", "test", "test-unprivileged", "test-slow"} <= source
    assert {"test-wheel", "test-availability"} <= wheel
    assert source & wheel == {"venv", "conda-programs"}
    assert source | wheel == targets()


def test_ci_runs_the_test_command_of_the_readme_without_options(ci_targets):
    assert ["test"] in ci_targets("source")


def test_the_long_check_of_the_compiled_build_includes_the_tests_of_the_wheel():
    commands = subprocess.check_output(["make", "--dry-run", "verify-compiled"], cwd=ROOT, text=True)
    arguments = shlex.split(commands.replace("\\\n", " ").rpartition(" pytest ")[2])
    assert "-m" not in arguments
    directories = map(Path, (ROOT / "tests/on_wheel.txt").read_text().split())
    assert [path for path in directories if {path, *path.parents}.isdisjoint(map(Path, arguments))] == []


def test_every_required_program_has_a_package():
    sources = [path for top in ("tests", "benchmarks", "tools") for path in (ROOT / top).rglob("*.py")]
    required = {
        name for path in sources for name in re.findall(r'require_program\("(.+?)"', path.read_text())
    }
    assert required - {*debian_packages(), *VENV_PROGRAMS} == {"micromamba"}  # Debian does not have it


@pytest.mark.parametrize(
    ("changed", "is_rebuilt"),
    [
        ("kvstore/version.py", True),
        ("kvstore/member/console/files/index.html", True),
        ("README.md", True),
        ("CONTRIBUTING.md", False),
    ],
)
def test_a_release_rebuilds_a_compiled_wheel_if_one_of_its_files_was_edited(changed, is_rebuilt, tmp_path):
    # The test has its own tree, because ROOT has no kvstore/ when the tests run on a wheel.
    for name in (changed, "README.md", "setup.py", "pyproject.toml", ".got", ".light", ".built"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    variables = ["VERSION=1", f"UV={tmp_path}", f"LIGHT={tmp_path}/.light", f"COMPILED={tmp_path}"]
    command = ["make", "-f", ROOT / "Makefile", "--dry-run", f"--what-if={changed}", "compiled", *variables]
    assert ("uv build" in subprocess.check_output(command, cwd=tmp_path, text=True)) == is_rebuilt


@pytest.mark.parametrize(
    ("target", "requirement", "uses_conda"),
    [("demo", ".", False), ("test", ".[dev]", False), ("verify-routing", ".[dev]", True)],
)
def test_a_target_installs_only_what_it_needs_in_a_fresh_clone(target, requirement, uses_conda, tmp_path):
    (tmp_path / "pyproject.toml").touch()
    command = ["make", "-f", ROOT / "Makefile", "--dry-run", target]
    commands = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert re.findall(r"--editable '(.*?)'", commands) == [requirement]
    assert ("micromamba" in commands) == uses_conda


def test_verify_targets_require_all_programs():
    probe = "verify-probe: ; @echo $$REQUIRE_ALL"
    environment = {"PATH": os.environ["PATH"]}
    output = subprocess.check_output(["make", "--eval", probe, "verify-probe"], cwd=ROOT, env=environment)
    assert output == b"1\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "outcome"),
    [({}, "1 skipped"), ({"CI": "true"}, "1 failed"), ({"REQUIRE_ALL": "1"}, "1 failed")],
)
def test_a_missing_program_names_its_package(tmp_path, variables, outcome):
    (tmp_path / "test_boot.py").write_text(NEEDS_NSPAWN)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-rs",
        "-p",
        "tests.conftest",
        "-p",
        "no:cacheprovider",
        tmp_path,
    ]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert outcome in result.stdout
    assert "apt-get install systemd-container" in result.stdout
    assert ("sudo tools/install-packages verify" in result.stdout) == (outcome == "1 skipped")


def test_skipped_tests_are_summarized():
    reasons = [f"x is not installed: run `apt-get install {name}`" for name in ("gcc", "caddy", "caddy")]
    reasons += ["root is required to mount", "root is required to boot", "Skipped: no IPv6"]
    assert skips.summary(reasons) == [
        "3 skipped: a Debian package is missing",
        "2 skipped: root is required",
        "1 skipped: no IPv6",
        "Missing packages: caddy, gcc",
        "To install them, run: sudo tools/install-packages test",
    ]


@pytest.mark.parametrize("command", ["dig -v", "true | dig -v", "a=$(dig -v)", "if ! A=1 dig -v; then :; fi"])
def test_a_page_requires_the_programs_that_it_runs(command, tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *arguments, **options: None)
    with pytest.raises(MissingRequirement, match="bind9-dnsutils"):
        pages.run("README.md", tmp_path, only=f"```sh\n{command}\n```\n")


def test_kvctl_in_the_test_process_leaves_no_log_handler(tmp_path):
    handlers = logging.getLogger().handlers[:]
    run_kvctl(["route", "dns", "--zone=test", "--listen=127.0.0.1:0", f"--certs-dir={tmp_path}"])
    assert logging.getLogger().handlers == handlers


def test_the_help_lists_every_described_target_once_and_a_newcomers_first():
    printed = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    listed = re.findall(r"^  (\S+)", printed, re.MULTILINE)
    described = re.findall(r"^([a-z-]+):.*## ", makefile_text(), re.MULTILINE)
    assert listed[:4] == ["demo", "quick", "test", "check"]
    assert sorted(listed) == sorted(described)


def test_a_release_runs_the_comparison_the_availability_table_and_the_deep_tests():
    recipe = makefile_text().partition("\nrelease:")[2].partition("\n\n")[0]
    targets = set(re.findall(r"\$\(MAKE\) ([\w-]+)", recipe))
    assert {"verify-previous", "verify-availability", "test-deep"} <= targets
    assert " -m deep " in subprocess.check_output(["make", "--dry-run", "test-deep"], cwd=ROOT, text=True)


def test_the_version_of_a_release_reaches_nested_targets_but_not_their_programs(tmp_path):
    probes = tmp_path / "probes.mk"
    probes.write_text(
        f"outer: ; @$(MAKE) -f Makefile -f {probes} inner\ninner: ; @echo $(VERSION) $${{VERSION-unset}}\n"
    )
    command = ["make", "--no-print-directory", "-f", "Makefile", "-f", probes, "outer", "VERSION=1.2.3"]
    assert subprocess.check_output(command, cwd=ROOT, text=True) == "1.2.3 unset\n"
