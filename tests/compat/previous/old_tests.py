"""Runs a release's tests of public interfaces against another build."""

import json
import os
import re
import shutil
import subprocess

import pytest

from tests.compat.last_release import is_intended
from tests.compat.previous.builds import PACKAGES
from tests.compat.previous.selection import Sources

SUITES = re.compile(r"tests/(compat/conformance|integration(?!/console)|unit/(client|cli))/")
"""The suites that test the product. The others test internals, the console's markup, packaging or the tests."""
AREAS = {
    "watch": "watch|relay|grpc_proxy",
    "client": "/client/|/test_(client|lock|discovery|kvctl_recipes)",
    "containers": "container|docker",
    "routing": "/routing/|/test_(routes|announce|services|proxy)",
    "hosts": "/(up|hosts)/|/test_(up|host|status|identities|certs|revoke)",
    "store": "",
}
"""A test belongs to the first area whose pattern occurs in its node ID."""
MOVED = {
    "kvstore.shared.instance": "kvstore.catalog.instance",
    "kvstore.shared.routes": "kvstore.catalog.routes",
    "kvstore.shared.shares": "kvstore.catalog.shares",
    "kvstore.shared.system.own_ports": "kvstore.services.proxy.own_ports",
}
"""The internal modules that the release's selected tests import, and their names in the checkout."""
OLD_ENTRY_POINT = "from kvstore.cli.start import main as kvctl"
ENTRY_POINT = (
    "from kvstore.cli import start; "
    "kvctl = (lambda: start.run(start.CommandLine(list(words)))) if hasattr(start, 'run') else start.main"
)
"""The release's tests call kvctl in their own process, which the checkout's `main()` would end."""


def area_of(test):
    return SUITES.match(test) and next(area for area, pattern in AREAS.items() if re.search(pattern, test))


def adapt(suite, build):
    """Points the suite's uses of internal names to their counterparts in a build."""
    for path in (*suite.glob("tests/**/*.py"), *suite.glob("tools/**/*.py")):
        source = path.read_text().replace(OLD_ENTRY_POINT, ENTRY_POINT)
        for old, new in MOVED.items():
            is_moved = (build.tree / f"{new.replace('.', '/')}.py").exists()
            source = re.sub(rf"({re.escape(old)}|{re.escape(new)})\b", new if is_moved else old, source)
        path.write_text(source)


def failures(build, suite, files, *options):
    """Runs pytest in the tree `suite` on a build, and returns the IDs of the tests and modules that failed."""
    for package in PACKAGES:
        (suite / package).unlink(missing_ok=True)
        (suite / package).symlink_to(build.tree / package)
    adapt(suite, build)
    # With CI, a missing program is a failure. REQUIRE_ALL would also forbid forked members, which save minutes.
    variables = {"CI": "true", "REQUIRE_ALL": "", "TEST_SERVERS": "kvstore", "SERVER_PROGRAM": ""}
    command = [
        build.bin / "python",
        "-m",
        "pytest",
        "-q",
        "-m",
        "not deep",
        "--continue-on-collection-errors",
    ]
    status = subprocess.call([*command, *options, *files], cwd=suite, env=os.environ | variables)
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        raise SystemExit(f"pytest could not run the tests in {suite}: exit status {status}")
    return set(json.loads((suite / ".pytest_cache/v/cache/lastfailed").read_text())) if status else set()


def compare(old, new, area, seed, directory):
    """Yields each test of `old` that fails twice on `new`. A test that also fails on `old` has compared nothing, so
    it is reported too, under a name that no intended difference matches."""
    suite = directory / "suite"
    shutil.copytree(old.tree, suite)
    for package in PACKAGES:
        shutil.rmtree(suite / package)
    # A test that is meant to fail is omitted, because it may hang, as when it cannot release a lock.
    files = Sources(old.tree).write_public_tests(
        suite, lambda test: area_of(test) == area and not is_intended(test)
    )
    if not files:
        raise SystemExit(f"the release has no test of public interfaces in the area {area}")
    cores = len(os.sched_getaffinity(0))
    if not failures(new, suite, files, f"-n{2 * cores}", "--dist=worksteal", "--tb=no"):
        return
    print("Repeating the failed tests under less load, and then on the release")
    if confirmed := failures(
        new, suite, files, "--last-failed", f"-n{cores}", "--tb=native", "--show-capture=no"
    ):
        broken = failures(old, suite, files, "--last-failed", f"-n{cores}", "--tb=native")
        yield from ((test, "passes on the release, and failed twice") for test in sorted(confirmed - broken))
        yield from (
            (f"not-compared/{test}", "fails on the release too") for test in sorted(confirmed & broken)
        )
