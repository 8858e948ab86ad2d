"""Settings for all tests."""

import os
import signal
from pathlib import Path

import hypothesis
import pytest
from hypothesis import HealthCheck

from kvstore.version import COMPILED
from tests.support.depth import scaled
from tools.launcher.programs import NO_SLOW_LEADER_TRANSFER, MissingRequirement

# Generated examples are the same in every run, so that no test fails by chance; --hypothesis-profile=search tries
# others. There is no deadline, because the time of an example depends on the load of the machine.
GENERATED = hypothesis.settings(
    deadline=None,
    max_examples=scaled(100),
    suppress_health_check=[
        HealthCheck.too_slow,
        HealthCheck.data_too_large,
        HealthCheck.function_scoped_fixture,
    ],
)
hypothesis.settings.register_profile("seeded", GENERATED, derandomize=True)
hypothesis.settings.register_profile("search", GENERATED, print_blob=True)
hypothesis.settings.load_profile("seeded")

# No test may reach a cluster from the developer's own contexts.
os.environ["KVCTL_CONFIG"] = os.devnull
os.environ.pop("KVCTL_CONTEXT", None)
os.environ.update(NO_SLOW_LEADER_TRANSFER)  # for programs that inherit the environment

# Shells start background commands with SIGINT ignored, and nohup ignores SIGHUP. Child processes would inherit that,
# and tests could not interrupt them.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Compiled functions check the types of their arguments, and can be neither patched nor copied.
SOURCE_ONLY = {
    "it passes fake objects to compiled code": (
        "unit/api",
        "unit/console/test_overview.py",
        "unit/peers/test_snapshot_transfer.py",
        "unit/peers/test_tls.py",
        "unit/replication/test_large_deletions.py",
        "unit/replication/test_leaderless.py",
        "unit/replication/test_lease_manager.py",
        "unit/replication/test_member_changes.py",
        "unit/replication/test_proposals.py",
        "unit/server/test_corruption_check.py",
        "unit/server/test_space_alarm.py",
    ),
    "it patches or copies compiled code": (
        "integration/cluster/test_tracing.py",
        "simulation/checkers",
        "simulation/member",
        "simulation/mutants",
        "unit/benchmarks",
        "unit/raft/test_leader.py",
        "unit/state/test_records.py",
        "unit/wal/test_writer.py",
    ),
}
"""The files and directories whose tests are skipped on the compiled build, by reason."""


def pytest_collection_modifyitems(items):
    if not COMPILED:
        return
    for reason, names in SOURCE_ONLY.items():
        paths = {Path(__file__).parent / name for name in names}
        for item in items:
            if paths & {item.path, *item.path.parents}:
                item.add_marker(pytest.mark.skip(reason=f"cannot run on the compiled build: {reason}"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Skips a test that lacks a program or a privilege, except in CI and in `make verify-*`, where the test fails."""
    report = yield
    if call.excinfo and call.excinfo.errisinstance(MissingRequirement):
        if os.environ.get("CI") or os.environ.get("REQUIRE_ALL"):
            report.longrepr = str(call.excinfo.value)
        else:
            report.outcome = "skipped"
            report.longrepr = (str(item.path), item.location[1] + 1, str(call.excinfo.value))
    return report
