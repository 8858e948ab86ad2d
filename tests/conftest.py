"""Settings for all tests."""

import os
import signal

import hypothesis
from hypothesis import HealthCheck

from kvstore.version import COMPILED
from tests.support.depth import scaled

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

# Shells start background commands with SIGINT ignored, and nohup ignores SIGHUP. Child processes would inherit that,
# and tests could not interrupt them.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Compiled functions accept no fake objects, and cannot be patched or copied. Tests that need that run only on the
# interpreted source.
collect_ignore = [
    *(
        "simulation/checkers",
        "simulation/mutants",
        "simulation/member",
        "integration/cluster/test_tracing.py",
        "unit/api",
        "unit/benchmarks",
    ),
    "unit/console/test_overview.py",
    "unit/peers/test_snapshot_transfer.py",
    "unit/peers/test_tls.py",
    "unit/raft/test_leader.py",
    "unit/replication/test_large_deletions.py",
    "unit/replication/test_leaderless.py",
    "unit/replication/test_lease_manager.py",
    "unit/replication/test_member_changes.py",
    "unit/replication/test_proposals.py",
    "unit/server/test_corruption_check.py",
    "unit/server/test_space_alarm.py",
    "unit/state/test_records.py",
    "unit/wal/test_writer.py",
]
if not COMPILED:
    collect_ignore.clear()
