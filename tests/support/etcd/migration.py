"""Pairs of clusters for migration tests, and their comparison."""

import contextlib
import subprocess

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.etcd.snapshots import contents, done, leases_of, populate, restore
from tests.support.members import running_cluster
from tests.support.programs import KVCTL, clean_environment, program_path

LIMIT_S = 30


COMPACTED = 44  # by populate()


class Pair:
    """The old store and the new one, and the program between them."""

    def __init__(self, source, target, folder):
        self.members = source, target
        self.source, self.target = source.calls, target.calls
        self.state = folder / "state.json"

    def start(self, *more):
        source, target = (member.endpoint for member in self.members)
        command = [*KVCTL, "migrate", "--from", f"http://{source}", "--endpoints", target]
        return subprocess.Popen(
            [*command, "--state", str(self.state), *more],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=clean_environment(),
        )

    def run(self, *more):
        process = self.start(*more)
        out, errors = process.communicate(timeout=LIMIT_S)
        return process.returncode, out, errors

    def pairs(self, calls):
        return [(kv.key, kv.value, kv.lease) for kv in calls.everything().kvs]

    def assert_equal(self):
        assert self.pairs(self.source) == self.pairs(self.target)
        assert leases_of(self.source) == leases_of(self.target)


@contextlib.contextmanager
def restored(old, new, folder, brief_s=6):
    """A cluster, and another one that was restored from its snapshot. brief_s: the TTL of a lease."""
    saved = folder / "saved.db"
    with running_cluster(old) as source:
        calls = source.members[0].calls
        populate(calls)
        calls("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=6, TTL=brief_s))
        calls.put(b"brief", b"life", 6)
        done((program_path("etcdctl"),), f"--endpoints={source.endpoints[0]}", "snapshot", "save", str(saved))

        etcdutl = (program_path("etcdutl"),)
        with running_cluster(new, prepare=lambda member: restore(etcdutl, saved, member)) as target:
            pair = Pair(source.members[0], target.members[0], folder)
            for number in range(30):
                pair.source.put(b"w%d" % (number % 7), b"%d" % number)
            yield pair


def assert_same_revisions(pair):
    """Nor does anything else that can be read differ: history, leases, users, roles."""
    assert contents(pair.source, COMPACTED) == contents(pair.target, COMPACTED)
