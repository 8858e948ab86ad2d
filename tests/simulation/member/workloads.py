"""The workloads of simulated clients. Each is a generator (session.py) that runs until the run ends."""

from random import Random

from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.quota_pb2 import QuotaRemoveRequest, QuotaSetRequest
from tests.simulation.member.session import Session
from tests.simulation.member.streams import KeepAliveClient, WatchClient

KEYS = [b"/a/%d" % number for number in range(6)] + [b"/b/%d" % number for number in range(6)] + [b"/c"]
WITH_LONG_KEYS = [
    *KEYS[:3],
    *(b"/a/3".ljust(600, b"x") + end for end in (b"", b"0", b"1")),
    *KEYS[6:9],
    *(b"/b/3".ljust(978, b"x") + end for end in (b"", b"0", b"1")),  # around the end of a part in a tree
    b"/c".ljust(600, b"x"),
]
PREFIXES = [(b"/a/", b"/a0"), (b"/b/", b"/b0"), (b"/", b"0"), (b"\0", b"\0"), (b"/a/2", b"/b/3")]
QUOTA_PREFIXES = [b"/a/", b"/b/", b"/", b"/a/1", b"/lease/"]
FLEET_HOSTS, BURST_PUTS_MAX = 10, 12
SORT_ORDERS = (pb.RangeRequest.NONE, pb.RangeRequest.ASCEND, pb.RangeRequest.DESCEND)
SORT_TARGETS = (
    pb.RangeRequest.KEY,
    pb.RangeRequest.VERSION,
    pb.RangeRequest.CREATE,
    pb.RangeRequest.MOD,
    pb.RangeRequest.VALUE,
)


class WorkloadSession(Session):
    """A session with one method for each workload. Options.workloads has their names."""

    def all_keys(self):
        return WITH_LONG_KEYS if self.clients.options.long_keys else KEYS

    def key(self):
        return self.random.choice(self.all_keys())

    def put(self):
        random, clients = self.random, self.clients
        while not clients.is_stopping:
            yield self.think()
            kind = random.random()
            if kind < 0.7:
                yield self.call(
                    pb.PutRequest(key=self.key(), value=clients.new_value(), prev_kv=random.random() < 0.3)
                )
            elif kind < 0.8:
                yield self.call(pb.DeleteRangeRequest(key=self.key(), prev_kv=random.random() < 0.5))
            else:
                yield self.call(pb.RangeRequest(key=self.key(), serializable=random.random() < 0.2))

    def mixed(self):
        random = self.random
        while not self.clients.is_stopping:
            yield self.think()
            kind = random.random()
            if kind < 0.4:
                yield self.call(self._any_txn())
            elif kind < 0.75:
                yield self.call(self._any_range())
            elif kind < 0.85:
                start, end = random.choice(PREFIXES)
                yield self.call(
                    pb.DeleteRangeRequest(key=start, range_end=end, prev_kv=random.random() < 0.5)
                )
            else:
                yield self.call(self._any_put())

    def kubernetes(self):
        """Like a Kubernetes controller: lists a prefix, watches it from that revision on, and writes with
        compare-and-swap."""
        random, clients = self.random, self.clients
        start, end = random.choice(PREFIXES[:3])
        watch_client = None
        mod_revisions = {}
        while not clients.is_stopping:
            if watch_client is None or watch_client.ended:
                listed = yield self.call(
                    pb.RangeRequest(key=start, range_end=end, serializable=random.random() < 0.3)
                )
                if not listed.succeeded:
                    yield self.think()
                    continue
                mod_revisions = {kv.key: kv.mod_revision for kv in listed.response.kvs}
                watch_client = WatchClient(
                    self, [self._watch_of(start, end, listed.revision + 1)], mod_revisions
                )
            yield self.think()
            key = random.choice([*sorted(mod_revisions), start + b"%d" % random.randint(0, 5)])
            request = pb.TxnRequest()
            compare = request.compare.add(key=key, result=0, target=2)
            compare.mod_revision = mod_revisions.get(key, 0)
            if random.random() < 0.2 and key in mod_revisions:
                request.success.add().request_delete_range.key = key
            else:
                request.success.add().request_put.CopyFrom(pb.PutRequest(key=key, value=clients.new_value()))
            request.failure.add().request_range.key = key
            txn = yield self.call(request)
            if txn.succeeded and not txn.response.succeeded:
                current_kvs = txn.response.responses[0].response_range.kvs
                mod_revisions.pop(key, None)
                mod_revisions.update({kv.key: kv.mod_revision for kv in current_kvs})
        if watch_client is not None:
            watch_client.maybe_close()

    def lease(self):
        """Grants a lease, attaches keys, renews it for a while, and then revokes it or lets it expire."""
        random, clients = self.random, self.clients
        while not clients.is_stopping:
            lease_id = random.choice((0, random.getrandbits(40) + 1))
            granted = yield self.call(pb.LeaseGrantRequest(ID=lease_id, TTL=random.choice((1, 1, 2))))
            if not granted.succeeded:
                yield self.think()
                continue
            lease_id, ttl_s = granted.response.ID, granted.response.TTL
            keep_alive = KeepAliveClient(self, lease_id)
            for _ in range(random.randint(0, 8)):
                if clients.is_stopping:
                    break
                if random.random() < 0.6:
                    key = random.choice((self.key(), b"/lease/%d" % random.randint(0, 5)))
                    yield self.call(pb.PutRequest(key=key, value=clients.new_value(), lease=lease_id))
                if random.random() < 0.6:
                    keep_alive.renew()
                yield self.sleep(random.uniform(0, ttl_s / 2))
                if random.random() < 0.3:
                    self.switch_member()
                    yield self.call(pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True))
                elif random.random() < 0.1:
                    yield self.call(pb.LeaseLeasesRequest())
            if random.random() < 0.5:
                yield self.call(pb.LeaseRevokeRequest(ID=lease_id))
                if random.random() < 0.5:
                    keep_alive.renew()
                    yield self.sleep(0.1)
            yield self.think()
            keep_alive.close()

    def watch(self):
        """Opens watches with random options, one stream after another, and writes occasionally."""
        random, clients = self.random, self.clients
        while not clients.is_stopping:
            requests = [self._any_watch() for _ in range(random.choice((1, 1, 2, 3)))]
            watch_client = WatchClient(self, requests)
            for _ in range(random.randint(1, 12)):
                if clients.is_stopping:
                    break
                yield self.sleep(random.uniform(0, 0.3))
                if random.random() < 0.4:
                    watch_client.request_progress()
                if random.random() < 0.15:
                    watch_client.cancel_one()
                if random.random() < 0.3:
                    yield self.call(self._any_put())
                if watch_client.ended:
                    self.switch_member()
                    watch_client = WatchClient(self, watch_client.resume_requests())
            watch_client.maybe_close()
            self.switch_member()

    def fleet(self):
        """Like the hosts of a fleet: many streams on one member watch a few ranges, while writes come in bursts. The
        streams break after different bursts, and then resume together, each at its own revision."""
        random, clients = self.random, self.clients
        ranges = [random.choice([*PREFIXES, (self.key(), b""), (self.key(), b"")]) for _ in range(3)]
        hosts = []
        while not clients.is_stopping:
            hosts = [WatchClient(self, host.resume_requests()) if host.ended else host for host in hosts]
            while len(hosts) < FLEET_HOSTS:
                hosts.append(
                    WatchClient(self, [self._watch_of(*random.choice(ranges), clients.known_revision)])
                )
            for _ in range(3):
                self._burst()
                yield self.sleep(random.uniform(0, 0.3))
                if clients.is_stopping:
                    return
                for host in random.sample(hosts, 3):
                    host.close()
            # A host whose revision is compacted starts over.
            hosts = [host for host in hosts if not host.is_compacted]
            if random.random() < 0.3:
                self.switch_member()

    def _burst(self):
        """Sends several puts concurrently, and does not wait for their responses."""
        for number in range(self.random.randint(2, BURST_PUTS_MAX)):
            writer = Session(self.clients, f"{self.name}-{number}")
            writer.call(pb.PutRequest(key=self.key(), value=self.clients.new_value()))(lambda operation: None)

    def compact(self):
        """Compacts the history regularly, sometimes to a revision that is too low or too high."""
        random, clients = self.random, self.clients
        while not clients.is_stopping:
            yield self.sleep(clients.options.compaction_s * random.uniform(0.7, 1.3))
            revision = clients.known_revision - random.choice((-1, 0, 0, 1, 5, 20, 50))
            if revision > 0:
                compaction = yield self.call(
                    pb.CompactionRequest(revision=revision, physical=random.random() < 0.2)
                )
                if compaction.succeeded:
                    clients.compact_revision = max(clients.compact_revision, revision)
            if random.random() < 0.3:
                self.switch_member()

    def quota(self):
        """Sets and removes quotas that other clients sometimes exceed. Its responses are not recorded; the recorder
        compares what the members do with the reference model."""
        clients, quota_random = self.clients, Random(self.clients.options.duration_s)
        while not clients.is_stopping:
            yield self.sleep(quota_random.uniform(0.0, 0.4))
            prefix = quota_random.choice(QUOTA_PREFIXES)
            path, request = "Remove", QuotaRemoveRequest(prefix=prefix).SerializeToString()
            if quota_random.random() < 0.6:
                limits = QuotaSetRequest(prefix=prefix, keys_max=quota_random.randint(1, 8))
                if quota_random.random() < 0.5:
                    limits.bytes_max = quota_random.randint(0, 300)
                path, request = "Set", limits.SerializeToString()
            clients.servers.unary(self.member, f"/kvstore.v1.Quota/{path}", request, lambda answer: None)
            self.switch_member()

    # Requests

    def _any_put(self):
        random = self.random
        request = pb.PutRequest(key=self.key(), prev_kv=random.random() < 0.3)
        if random.random() < 0.1:
            request.ignore_value = True
        else:
            request.value = self.clients.new_value()
        request.ignore_lease = random.random() < 0.1
        return request

    def _any_range(self):
        random = self.random
        request = pb.RangeRequest(key=self.key(), serializable=random.random() < 0.2)
        if random.random() < 0.6:
            request.key, request.range_end = random.choice(PREFIXES)
        if random.random() < 0.3:
            request.revision = max(0, self.clients.known_revision - random.choice((-2, 0, 1, 5, 30)))
        if random.random() < 0.3:
            request.limit = random.randint(1, 6)
        if random.random() < 0.2:
            request.sort_order = random.choice(SORT_ORDERS)
            request.sort_target = random.choice(SORT_TARGETS)
        if random.random() < 0.1:
            request.min_mod_revision = self.clients.known_revision - 10
        request.keys_only = random.random() < 0.1
        request.count_only = random.random() < 0.1
        return request

    def _any_txn(self, depth=0):
        random, request = self.random, pb.TxnRequest()
        for _ in range(random.randint(0, 2)):
            target = random.randint(0, 4)
            compare = request.compare.add(key=self.key(), result=random.randint(0, 3), target=target)
            name = ("version", "create_revision", "mod_revision", "value", "lease")[target]
            value = b"v1" if target == 3 else random.choice((0, 0, 1, self.clients.known_revision))
            setattr(compare, name, value)
            if random.random() < 0.2:
                compare.key, compare.range_end = random.choice(PREFIXES)
        keys = list(self.all_keys())
        random.shuffle(keys)
        for branch in (request.success, request.failure):
            for _ in range(random.randint(0, 3)):
                op, kind = branch.add(), random.random()
                if kind < 0.4:
                    op.request_put.CopyFrom(self._any_put())
                    op.request_put.key = keys.pop()
                elif kind < 0.55:
                    op.request_delete_range.CopyFrom(pb.DeleteRangeRequest(key=keys.pop(), prev_kv=True))
                elif kind < 0.9 or depth:
                    op.request_range.CopyFrom(self._any_range())
                else:
                    op.request_txn.CopyFrom(self._any_txn(depth + 1))
        return request

    def _watch_of(self, key, range_end, start_revision):
        return pb.WatchCreateRequest(
            key=key, range_end=range_end, start_revision=start_revision, prev_kv=True, progress_notify=True
        )

    def _any_watch(self):
        random = self.random
        key, range_end = random.choice([*PREFIXES, (self.key(), b"")])
        request = self._watch_of(key, range_end, 0)
        if random.random() < 0.7:
            request.start_revision = max(0, self.clients.known_revision + random.randint(-100, 100))
            if random.random() < 0.5:
                request.start_revision = max(0, self.clients.known_revision + random.randint(-10, 5))
            elif random.random() < 0.4:
                request.start_revision = self.clients.compact_revision  # the oldest available revision
        request.prev_kv = random.random() < 0.5
        request.progress_notify = random.random() < 0.5
        request.fragment = random.random() < 0.5
        if random.random() < 0.3:
            request.filters.append(
                random.choice((pb.WatchCreateRequest.NOPUT, pb.WatchCreateRequest.NODELETE))
            )
        return request
