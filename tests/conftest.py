"""Settings for all tests."""

import functools
import gc
import os
import signal
import tarfile
import tracemalloc  # noqa: F401 - pytest imports it inside a finalizer, where a second finalizer can interrupt that
from pathlib import Path

import hypothesis
import pytest
from hypothesis import HealthCheck

from kvstore.version import COMPILED
from tests.support import skips
from tests.support.closing import closing_scope
from tests.support.depth import scaled
from tests.support.forked import fork_ordinary_members
from tests.support.programs import preserved_logging
from tools.launcher.programs import NO_SLOW_LEADER_TRANSFER, MissingRequirement

# Generated examples are the same in every run, so that no test fails by chance. Use --hypothesis-profile=search to try
# other examples. There is no deadline, because the time of an example depends on the load of the machine.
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

# Stored fixtures keep their owners and modes. The default filter discards them.
tarfile.TarFile.extraction_filter = staticmethod(lambda member, path: member)

# The long checks start every member as a user does, and coverage.py cannot measure a forked one.
if not (os.environ.get("REQUIRE_ALL") or os.environ.get("COVERAGE_RUN")):
    fork_ordinary_members()

# Shells start background commands with SIGINT ignored, and nohup ignores SIGHUP. Child processes would inherit that,
# and tests could not interrupt them.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Compiled functions check the types of their arguments, and can be neither patched nor copied.
SOURCE_ONLY = {
    "it passes fake objects to compiled code": (
        "fuzz/test_proxy_fuzz.py",
        "integration/routing/http2/test_idle_memory.py::test_idle_connections_are_searched_only_if_memory_is_short",
        "unit/client/test_permissions.py::test_the_advised_grants_authorize_the_transaction",
        "unit/console/test_overview.py",
        "unit/peers/test_snapshot_transfer.py",
        "unit/peers/test_tls.py",
        "unit/replication/test_large_deletions.py",
        "unit/replication/test_leaderless.py",
        "unit/replication/test_lease_clock.py",
        "unit/replication/test_lease_manager.py",
        "unit/replication/test_member_changes.py",
        "unit/replication/test_proposals.py",
        "unit/server/test_corruption_check.py",
    ),
    "it patches or copies compiled code": (
        "integration/routing/options/test_compression.py::test_a_large_response_leaves_turns_to_other_requests",
        "integration/routing/visitors/test_counts.py::test_a_visitor_who_gives_up_counts_only_after_waiting",
        "simulation/checkers",
        "simulation/member",
        "simulation/mutants",
        "unit/api/services/test_lock_queue.py::test_a_waiter_reads_a_few_records_however_long_the_queue_is",
        "unit/api/services/test_lock_queue.py::test_an_observer_reads_one_record_per_leader",
        "unit/benchmarks",
        "unit/raft/test_leader.py",
        "unit/replication/test_stalled_leader.py",
        "unit/routing/test_connections.py::test_one_service_leaves_descriptors_for_the_others",
        "unit/routing/test_connections.py::test_probes_of_a_half_closed_client_become_the_start_of_its_response",
        "unit/state/test_records.py",
        "unit/wal/test_writer.py",
    ),
    "it reads the source tree": (
        "unit/state/storage/test_storage_process.py::test_storage_process_has_few_imports",
        "unit/test_compiled.py::test_python_is_installed_with_the_reason_if_nothing_can_be_compiled",
        "unit/test_coverage.py",
        "unit/test_docs.py",
        "unit/test_layout.py",
        "unit/test_verification.py::test_counts_are_recorded",
    ),
    "its members shorten their logs by patching compiled code": (
        "integration/cluster/failover/test_restarted_member.py::test_a_member_that_receives_a_snapshot_fails_no_request",
        "integration/backup/test_archive.py::test_an_outage_is_logged_once_and_caught_up_by_the_next_leader",
        "integration/backup/test_damage.py::test_a_missing_truncated_or_stale_database_is_replaced",
        "integration/backup/test_damage.py::test_a_repair_reports_a_full_disk_and_loses_nothing_once_there_is_room",
        "integration/backup/test_damage.py::test_a_snapshot_is_not_sent_again_while_it_is_checked",
        "integration/backup/test_damage.py::test_another_copy_is_taken_if_the_first_is_damaged",
        "integration/backup/test_damage.py::test_damaged_database_is_replaced_by_a_copy_from_another_member",
        "integration/backup/test_damage.py::test_member_that_differs_takes_a_copy",
        "integration/backup/test_damage.py::test_only_the_operator_discards_a_corrupt_history",
        "integration/cluster/test_event_loop.py::test_snapshots_do_not_block_event_loops",
        "integration/cluster/test_quota.py::test_members_agree_after_a_crash_and_a_snapshot",
        "integration/cluster/test_upgrade.py::test_new_commands_are_allowed_when_the_last_member_is_upgraded",
        "integration/cluster/test_upgrade.py::test_older_member_refuses_a_cluster_with_unknown_state",
    ),
}
"""The directories, files and test functions that are skipped on the compiled build, by reason."""
ON_WHEEL = [
    name.removeprefix("tests/") for name in Path(__file__).with_name("on_wheel.txt").read_text().split()
]
"""The directories and files that `make test-wheel` runs."""


@functools.cache
def names_of_file(path):
    """Returns the path of a test file and of each directory that contains it, relative to this directory."""
    relative = Path(os.path.relpath(path, Path(__file__).parent))
    return [str(name) for name in (relative, *relative.parents)]


def is_listed(item, names):
    """Returns whether one of the names is the test's function, its file, or a directory that contains it."""
    own_names = names_of_file(item.path)
    return any(name in names for name in (f"{own_names[0]}::{item.originalname}", *own_names))


def pytest_configure(config):
    # The gc.freeze() below makes Hypothesis warn that nothing refers to its own random generator.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")
    config.addinivalue_line(
        "markers", "slow_on_wheel: a slow test that `make test-wheel` runs; added automatically"
    )


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keeps the garbage collector from visiting the modules and the collected tests, which live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # -m selects by the markers that this hook adds
def pytest_collection_modifyitems(items):
    for item in items:
        reasons = [reason for reason, names in SOURCE_ONLY.items() if is_listed(item, names)]
        if COMPILED and reasons:
            item.add_marker(pytest.mark.skip(reason=f"cannot run on the compiled build: {reasons[0]}"))
        if is_listed(item, ["unit"]) and not item.get_closest_marker("root"):
            item.add_marker("unprivileged")
        if item.get_closest_marker("slow") and is_listed(item, ON_WHEEL) and not reasons:
            item.add_marker("slow_on_wheel")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    """Keeps a test's logging configuration from reaching later tests."""
    with preserved_logging():
        return (yield)


@pytest.fixture(scope="module", autouse=True)
def module_closes_what_it_opens():
    with closing_scope():
        yield


@pytest.fixture(autouse=True)
def closes_what_it_opens():
    with closing_scope():
        yield


def pytest_terminal_summary(terminalreporter):
    if reports := terminalreporter.stats.get("skipped"):
        terminalreporter.section("skipped tests (pytest -rs lists them)")
        for line in skips.summary(report.longrepr[2] for report in reports):
            terminalreporter.line(line)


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
