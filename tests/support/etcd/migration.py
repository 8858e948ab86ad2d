"""Pairs of clusters for migration tests, and their comparison."""

import contextlib
import subprocess

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.snapshots import contents, leases_of, output_of, populate, restore
from tools.launcher.cluster import running_cluster
from tools.launcher.programs import KVCTL, clean_environment, program_path

TIMEOUT_S = 30
COMPACTED = 44  # the revision at which populate() compacts


class MigrationPair:
    """The source and the target of `kvctl migrate`."""

    def __init__(self, source, target, folder):
        self.members = source, target
        self.source, self.target = source.calls, target.calls
        self.state = folder / "state.json"

    def start(self, *flags):
        """Starts `kvctl migrate` with additional flags."""
        source, target = (member.endpoint for member in self.members)
        command = [*KVCTL, "migrate", "--from", f"http://{source}", "--endpoints", target]
        return subprocess.Popen(
            [*command, "--state", str(self.state), *flags],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=clean_environment(),
        )

    def run(self, *flags):
        """Runs `kvctl migrate`, and returns its exit status, stdout and stderr."""
        process = self.start(*flags)
        out, errors = process.communicate(timeout=TIMEOUT_S)
        return process.returncode, out, errors

    def pairs(self, calls):
        """Returns (key, value, lease ID) for every key of a store."""
        return [(kv.key, kv.value, kv.lease) for kv in calls.range_all().kvs]

    def assert_equal(self):
        assert self.pairs(self.source) == self.pairs(self.target)
        assert leases_of(self.source) == leases_of(self.target)


@contextlib.contextmanager
def migration_pair(old, new, folder, short_ttl_s=6):
    """Yields a MigrationPair whose source runs the server `old` and whose target runs `new`. The target is restored
    from an earlier snapshot of the source, which contains a lease with a TTL of `short_ttl_s`."""
    snapshot_path = folder / "saved.db"
    with running_cluster(old) as source:
        calls = source.members[0].calls
        populate(calls)
        calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=6, TTL=short_ttl_s))
        calls.put(b"brief", b"life", 6)
        output_of(
            (program_path("etcdctl"),),
            f"--endpoints={source.endpoints[0]}",
            "snapshot",
            "save",
            str(snapshot_path),
        )

        etcdutl = (program_path("etcdutl"),)
        with running_cluster(new, prepare=lambda member: restore(etcdutl, snapshot_path, member)) as target:
            pair = MigrationPair(source.members[0], target.members[0], folder)
            for number in range(30):
                pair.source.put(b"w%d" % (number % 7), b"%d" % number)
            yield pair


def assert_same_revisions(pair):
    """Asserts that both stores have the same revisions, history, leases, users and roles."""
    assert contents(pair.source, COMPACTED) == contents(pair.target, COMPACTED)
