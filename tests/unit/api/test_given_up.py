"""A write that its client has cancelled, for example at its deadline, is not proposed later."""

from random import Random

import pytest

from kvstore import errors
from kvstore.member.api.passwords import Passwords
from kvstore.member.api.services.auth import AuthService
from kvstore.member.api.services.cluster import ClusterService
from kvstore.member.api.services.election import ElectionService
from kvstore.member.api.services.kv import KvService
from kvstore.member.api.services.lease import LeaseService
from kvstore.member.api.services.lock_queue import LockService
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb import v3electionpb_pb2 as election
from kvstore.pb import v3lockpb_pb2 as lock
from tests.unit.api.harness import ApiHarness, ask


class PendingServices:
    """The services, with reads, hashes and proposals that stay pending until a test completes them."""

    def __init__(self, folder):
        self.api = ApiHarness(str(folder), Random(1))
        self.api.answers_reads = False
        self.pending_hashes = []
        self.changes = []
        self._context = context = self.api.context
        passwords = Passwords(
            cost=4,
            run=self._run,
            now=lambda: 0.0,
            call_later=lambda *later: None,
            on_accepted=lambda *times: None,
        )
        self.methods = lambda: {
            **KvService(context).methods(),
            **AuthService(context, passwords, self._run, self.api.lease_manager.clock).methods(),
            **ClusterService(context, self).methods(),
            **LeaseService(context, self.api.lease_manager, Random(1)).methods(),
            **LockService(context, lambda: 7).methods(),
            **ElectionService(context, lambda: 7).methods(),
        }

    def _run(self, work, done):
        self.pending_hashes.append(lambda: done(b"hash"))

    def request(self, change, done, deadline):
        self.changes.append(change)

    def begin(self, path, request, token=""):
        """Starts a call, by default with root's token."""
        return ask(self, path, request, {"token": token or self.api.tokens["root"]})

    def complete_pending(self):
        """Completes the pending reads and hashes, and the last proposal."""
        for read in self.api.reads:
            read(None)
        for finish in self.pending_hashes:
            finish()
        if self.api.waiting:
            self.api.waiting[-1]((1, b""))

    def write_count(self):
        return len(self.api.proposed) + len(self.changes)


WRITES = {
    "waits for its token": ("KV/Put", pb.PutRequest(key=b"a")),
    "waits for a hash": ("Auth/UserAdd", pb.AuthUserAddRequest(name="new", password="x")),
    "waits for a read index": ("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=3)),
    "waits for a lease": (
        "Election/Proclaim",
        election.ProclaimRequest(leader=election.LeaderKey(name=b"n", key=b"n/1", rev=1), value=b"x"),
    ),
}


@pytest.mark.parametrize("gives_up", [False, True])
@pytest.mark.parametrize("name", WRITES)
def test_steps_before_the_write(tmp_path, name, gives_up):
    services = PendingServices(tmp_path)
    path, request = WRITES[name]
    future_token = f"letters.{services.api.replica.machine.applied_index + 1}" if "token" in name else ""
    call = services.begin(
        f"/{'v3electionpb' if 'Election' in path else 'etcdserverpb'}.{path}", request, future_token
    )
    services.api.context.auth.tokens[future_token] = services.api.context.auth.tokens[
        services.api.tokens["root"]
    ]
    before = services.write_count()
    call.cancelled = gives_up
    services.complete_pending()
    assert services.write_count() - before == (not gives_up)


def test_waiting_writes_report_that_they_are_abandoned(tmp_path):
    """Abandoned writes are dropped when there is a leader again (replication/proposals.py)."""
    services = PendingServices(tmp_path)
    requests = {
        "etcdserverpb.KV/Put": pb.PutRequest(key=b"a"),
        "etcdserverpb.KV/DeleteRange": pb.DeleteRangeRequest(key=b"a"),
        "etcdserverpb.KV/Txn": pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"a"))]),
        "etcdserverpb.KV/Compact": pb.CompactionRequest(revision=1),
        "etcdserverpb.Lease/LeaseGrant": pb.LeaseGrantRequest(TTL=10),
        "etcdserverpb.Lease/LeaseRevoke": pb.LeaseRevokeRequest(ID=5),
        "v3lockpb.Lock/Lock": lock.LockRequest(name=b"n", lease=5),
        "v3lockpb.Lock/Unlock": lock.UnlockRequest(key=b"n/5"),
        "v3electionpb.Election/Campaign": election.CampaignRequest(name=b"n", lease=5),
        "etcdserverpb.Auth/RoleAdd": pb.AuthRoleAddRequest(name="r"),
        "etcdserverpb.Cluster/MemberUpdate": pb.MemberUpdateRequest(ID=1, peerURLs=["http://h:1"]),
        "v3electionpb.Election/Proclaim": election.ProclaimRequest(
            leader=election.LeaderKey(name=b"n", key=b"n/1", rev=1, lease=5)
        ),
        "v3electionpb.Election/Resign": election.ResignRequest(leader=election.LeaderKey(key=b"n/1", rev=1)),
    }
    large = pb.RequestOp(request_put=pb.PutRequest(key=b"a", value=bytes(100_000)))
    range_deletion = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"b", range_end=b"c"))
    cases = [
        *requests.items(),
        ("etcdserverpb.KV/Put", large.request_put),
        ("etcdserverpb.KV/DeleteRange", range_deletion.request_delete_range),
        ("etcdserverpb.KV/Txn", pb.TxnRequest(success=[large])),
        ("etcdserverpb.KV/Txn", pb.TxnRequest(success=[large, range_deletion])),
        ("etcdserverpb.KV/Compact", pb.CompactionRequest(revision=1, physical=True)),
        ("v3lockpb.Lock/Lock", lock.LockRequest(name=b"n")),
    ]
    for path, request in cases:
        call = services.begin(f"/{path}", request)
        done = services.api.waiting[-1]
        assert not done.is_abandoned, path
        call.cancelled = True
        assert done.is_abandoned, path
        done(errors.NoLeader())
    assert len(services.api.waiting) == len(cases)
