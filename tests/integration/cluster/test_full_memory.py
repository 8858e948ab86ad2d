"""Whatever a member has accepted, it can apply, expire, delete and replay within a real memory limit of 128 MiB
(docs/reference/limits.md). The tests require root."""

import contextlib
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from itertools import batched, count, repeat
from random import Random

import grpc
import pytest

from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.control_groups import LIMIT_BYTES, MemoryGroup, limited_cluster
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for

pytestmark = [pytest.mark.deep, pytest.mark.timeout(900)]
TIMEOUT_S = 120
FULL = "have filled the member's memory"


class Store:
    """Writes to one member, and remembers what the member has accepted."""

    def __init__(self, member, pool):
        self.member, self.pool = member, pool
        self.leases, self.users, self.roles, self.prefixes = {}, [], [], []
        self.numbers = count(1)

    def call(self, path, request):
        return self.member.calls(path, request, timeout_s=TIMEOUT_S)

    def grant(self, ttl_s=3600):
        lease = self.call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=ttl_s)).ID
        self.leases[lease] = ttl_s
        return lease

    def grant_many(self, number, ttl_s=3600):
        leases = [next(self.numbers) for _ in range(number)]
        grant = self.member.calls.method("unary_unary", "Lease/LeaseGrant", pb.LeaseGrantResponse)
        for batch in batched(leases, 200, strict=False):
            self.leases |= dict.fromkeys(batch, ttl_s)
            for future in [grant.future(pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)) for lease in batch]:
                future.result(TIMEOUT_S)
        return leases

    def put(self, keys, value=b"v", lease=0):
        self.attach(zip(keys, repeat(lease)), value)

    def attach(self, keys_and_leases, value=b"v"):
        for batch in batched(keys_and_leases, 128, strict=False):
            puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key, lease in batch]
            self.call("KV/Txn", pb.TxnRequest(success=puts))

    def count(self, prefix):
        return self.member.calls.range(prefix, TIMEOUT_S, range_end=prefix + b"\xff", count_only=True).count

    def lease_count(self):
        return len(self.call("Lease/LeaseLeases", pb.LeaseLeasesRequest()).leases)

    def revoke(self, lease):
        try:
            self.call("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease))
        except grpc.RpcError as error:
            assert "lease not found" in error.details()

    def delete(self, prefix):
        """Deletes a prefix, in parts if the member asks for that."""
        try:
            self.call("KV/DeleteRange", pb.DeleteRangeRequest(key=prefix, range_end=prefix + b"\xff"))
        except grpc.RpcError as error:
            assert "delete them in parts" in error.details()
            for digit in b"0123456789":
                self.delete(prefix + bytes([digit]))

    def wait_until_stored(self):
        revision = self.member.calls.put(b"k", b"v", timeout_s=TIMEOUT_S).header.revision
        self.call("KV/Compact", pb.CompactionRequest(revision=revision, physical=True))

    def restart(self):
        self.member.kill()
        self.member.start()
        wait_for(self.member.is_ready, "the check of the database", timeout_s=TIMEOUT_S)


def keys_of(random, prefix, number):
    length = random.choice([20, 20, 100, 400, 2000])
    return [(prefix + b"%09d" % each).ljust(length, b"x") for each in random.sample(range(10**9), number)]


def add_keys(store, random):
    if len(store.prefixes) > 3:  # A larger database only takes longer.
        return
    store.prefixes.append(prefix := b"plain/%d/" % next(store.numbers))
    store.put(keys_of(random, prefix, random.choice([100, 3000, 12_000])), bytes(random.choice([1, 1500])))


def add_large_lease(store, random):
    """Attaches keys that lie between other keys, so that deleting them changes as many pages as possible."""
    lease = store.grant(random.choice([20, 3600]))
    prefix = random.choice([b"leased/", *store.prefixes])
    store.put(
        keys_of(random, prefix, random.choice([300, 1900, 20_000])), bytes(random.choice([1, 1500])), lease
    )


def add_small_leases(store, random):
    store.attach(zip(keys_of(random, b"leased/", 4000), store.grant_many(4000, random.choice([20, 3600]))))


def add_users(store, random):
    def add(name):
        store.call("Auth/UserAdd", pb.AuthUserAddRequest(name=name, options={"no_password": True}))
        store.users.append(name)

    length = random.choice([10, 1000])
    list(store.pool.map(add, [str(next(store.numbers)).ljust(length, "u") for _ in range(1000)]))


def add_role(store, random):
    store.call("Auth/RoleAdd", pb.AuthRoleAddRequest(name=(name := str(next(store.numbers)))))
    store.roles.append(name)
    number, length = random.choice([(300, 20), (100, 5000), (2, 1_000_000)])
    for index in range(number):
        permission = {"key": (b"%d" % index).ljust(length, b"p")}
        store.call("Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=permission))


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_member_that_was_filled_until_it_refused_can_delete_everything(seed):
    random = Random(seed)
    growing = [add_large_lease, add_small_leases, add_users, add_role]
    with limited_cluster(1) as cluster, ThreadPoolExecutor(32) as pool:
        (member,) = cluster.members
        store = Store(member, pool)
        # The HTTP server needs memory too.
        urllib.request.urlopen(f"http://{member.endpoint}/health").close()
        steps, refusals = [add_keys, *random.choices(growing, k=6)], 0
        while refusals < 6:
            try:
                random.choice(steps)(store, random)
            except grpc.RpcError as error:
                assert FULL in error.details() or "lease not found" in error.details()
                refusals += FULL in error.details()
        if seed % 2:
            store.restart()

        deletions = [(store.revoke, lease) for lease, ttl_s in store.leases.items() if ttl_s > 20]
        deletions += [(store.delete, prefix) for prefix in store.prefixes]
        deletions += [
            (store.call, "Auth/UserDelete", pb.AuthUserDeleteRequest(name=name)) for name in store.users
        ]
        deletions += [
            (store.call, "Auth/RoleDelete", pb.AuthRoleDeleteRequest(role=name)) for name in store.roles
        ]
        random.shuffle(deletions)
        # Users and roles stay longest.
        deletions.sort(key=lambda deletion: seed > 2 and deletion[0] == store.call)
        list(pool.map(lambda deletion: deletion[0](*deletion[1:]), deletions))
        wait_for(lambda: store.lease_count() == 0, "the expiry of all leases", timeout_s=TIMEOUT_S)
        store.restart()
        store.wait_until_stored()
        assert store.count(b"plain/") == store.count(b"leased/") == 0
        store.put([b"again"], lease=store.grant())


def test_the_largest_lease_is_deleted_in_one_revision_although_each_key_is_on_another_page():
    with limited_cluster(1) as cluster:
        store = Store(cluster.members[0], None)
        urllib.request.urlopen(f"http://{store.member.endpoint}/health").close()
        store.put((b"k/%06d" % number for number in range(60_000)), bytes(1000))
        lease = store.grant()
        with pytest.raises(grpc.RpcError, match="spread the keys over several leases"):
            store.put((b"k/%06d" % number for number in range(0, 60_000, 4)), bytes(1000), lease)
        store.put([b"another"], lease=store.grant())
        before = store.member.calls.status().header.revision
        assert store.call("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease)).header.revision == before + 1
        store.wait_until_stored()
        assert store.count(b"k/") <= 52_000


def test_50000_leases_with_a_key_each_fit():
    with limited_cluster(1) as cluster:
        store = Store(cluster.members[0], None)
        keys = [(b"services/web/%05d" % number).ljust(60, b"x") for number in range(50_000)]
        store.attach(zip(keys, store.grant_many(len(keys))))
        store.restart()
        assert store.lease_count() == 50_000


@pytest.mark.parametrize("ending", ["revocation", "expiry"])
def test_a_lease_that_was_filled_under_a_higher_limit_ends(ending):
    with contextlib.ExitStack() as stack:
        group = MemoryGroup("lowered", LIMIT_BYTES)
        stack.callback(group.remove)
        store = Store(stack.enter_context(running_cluster()).members[0], None)
        lease = store.grant(3600 if ending == "revocation" else 30)
        store.put(((b"cache/%06d/" % number).ljust(400, b"x") for number in range(80_000)), lease=lease)
        store.member.stop()
        store.member.program = (*group.launcher, *store.member.program)
        store.member.serve()
        store.put([b"another"], lease=store.grant())
        if ending == "revocation":
            store.revoke(lease)
        wait_for(lambda: store.lease_count() == 1, "the end of the lease", timeout_s=TIMEOUT_S)
        store.wait_until_stored()
        assert store.count(b"cache/") == 0 and not group.oom_kills
