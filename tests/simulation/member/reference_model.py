"""The reference model of the replicated state: it applies the same commands as the members, as simply as possible,
and writes what happens into the history."""

from itertools import zip_longest

from kvstore.guarantees.history import Compaction, LeaseEnd, LeaseStart, Revision
from kvstore.guarantees.model import RequestFails, delete_keys, evaluate
from kvstore.guarantees.timeline import Timeline
from kvstore.member.commands import Kind
from kvstore.member.state.sessions import stream_number_of
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import Announce, AnnounceEnd, AuthorizedCommand, LeaseCheckpoint, LeaseExpire
from kvstore.pb.quota_pb2 import QuotaRemoveRequest, QuotaSetRequest
from kvstore.pb.readiness_pb2 import AnnounceResponse, FenceRequest

_REQUESTS = {
    Kind.PUT: pb.PutRequest,
    Kind.DELETE_RANGE: pb.DeleteRangeRequest,
    Kind.TXN: pb.TxnRequest,
    Kind.COMPACT: pb.CompactionRequest,
    Kind.LEASE_GRANT: pb.LeaseGrantRequest,
    Kind.LEASE_REVOKE: pb.LeaseRevokeRequest,
}


class ReferenceModel:
    """Holds the key space, leases, quotas, and the last batch of each member."""

    def __init__(self, simulator, history):
        self.simulator = simulator
        self.history = history
        self.timeline = Timeline()
        self.compact_revision = 0
        self.leases = {}  # lease -> TTL in seconds
        self._fences = {}  # lease of an instance -> the lowest stream number that may announce it
        self.sessions = {}  # lease of an announced instance -> the session that holds the lease
        self.in_grace = set()  # leases whose session has ended
        self.attached = {}  # key -> lease
        # Member -> (incarnation, sequence) of its last batch.
        self.last_batches = {}
        self.members = set()
        self.quotas = {}  # prefix -> (maximum keys, maximum bytes); 0 means no limit

    def apply(self, kind, payload, term):
        """Applies one command of an entry of that term, and returns (revision, response). Raises RequestFails."""
        if kind == Kind.AUTHORIZED:  # Authentication is never enabled, so this is a member's own command.
            command = AuthorizedCommand.FromString(payload)
            return self.apply(command.kind, command.payload, term)
        if kind == Kind.LEASE_EXPIRE:
            self.expire(payload, term)
            return self.timeline.revision, None
        if kind == Kind.LEASE_CHECKPOINT and LeaseCheckpoint.FromString(payload).term != term:
            raise RequestFails("NotLeader")
        if kind == Kind.MEMBER_UPDATE and pb.Member.FromString(payload).ID not in self.members:
            raise RequestFails("MemberNotFound")
        if kind in (Kind.QUOTA_SET, Kind.QUOTA_REMOVE):
            self._change_quota(kind, payload)
        if kind == Kind.ANNOUNCE:
            response = self._announce(Announce.FromString(payload))
            return self.timeline.revision, response
        if kind == Kind.ANNOUNCE_FENCE:
            fence = FenceRequest.FromString(payload)
            self._fences[fence.lease_id] = max(self._fences.get(fence.lease_id, 0), fence.stream_number)
        if kind == Kind.ANNOUNCE_END:
            end = AnnounceEnd.FromString(payload)
            if self.sessions.get(end.lease_id) == end.session and not end.grace_ms:
                self._end(end.lease_id, expired=False)
            elif self.sessions.get(end.lease_id) == end.session:
                self.in_grace.add(end.lease_id)
        if kind not in _REQUESTS:
            return self.timeline.revision, None
        request = _REQUESTS[kind].FromString(payload)
        if kind == Kind.COMPACT:
            self._compact(request.revision)
            response = pb.CompactionResponse()
        elif kind == Kind.LEASE_GRANT:
            response = self._grant(request)
        elif kind == Kind.LEASE_REVOKE:
            if request.ID not in self.leases:
                raise RequestFails("LeaseNotFound")
            self._end(request.ID, expired=False)
            response = pb.LeaseRevokeResponse()
        else:
            effect = evaluate(request, self.timeline, self.leases.__contains__, self.compact_revision)
            self._check_quotas(effect.events)
            self._write(effect.events, self.simulator.next_order())
            response = effect.response
        return self.timeline.revision, response

    def expire(self, payload, term, revision=None):
        """Expires the leases of a LeaseExpire command. If `revision` is given, stops when that revision is reached."""
        request = LeaseExpire.FromString(payload)
        for lease, session in zip_longest(request.IDs, request.sessions, fillvalue=0):
            if self.timeline.revision == revision:
                break
            if request.term == term and lease in self.leases and self.sessions.get(lease, 0) == session:
                self._end(lease, expired=True)

    def _announce(self, request):
        """Registers an instance, or assigns it to a new session. Raises RequestFails if another stream holds the key.
        Simulated announcers never change their value."""
        if stream_number_of(request.session) < self._fences.get(request.lease_id, 0):
            raise RequestFails("OutdatedAnnouncement")
        owner = self.attached.get(request.key, request.lease_id)
        if owner != request.lease_id and owner not in self.in_grace:
            raise RequestFails("InstanceTaken")
        self.in_grace.discard(request.lease_id)
        if request.lease_id not in self.leases:
            self.leases[request.lease_id] = request.ttl_ms / 1000
            put = pb.PutRequest(key=request.key, value=request.value, lease=request.lease_id)
            effect = evaluate(put, self.timeline, self.leases.__contains__, self.compact_revision)
            self._write(effect.events, self.simulator.next_order())
        self.sessions[request.lease_id] = request.session
        if owner != request.lease_id:
            self._end(owner, expired=False)
        return AnnounceResponse(lease_id=request.lease_id, ttl_ms=request.ttl_ms)

    def _write(self, events, order):
        if not events:
            return 0
        number = self.timeline.revision + 1
        revision = Revision(number, events, order, self.simulator.now)
        self.timeline.append(revision)
        self.history.log.append(revision)
        for kv in events:
            if kv.lease:
                self.attached[kv.key] = kv.lease
            else:
                self.attached.pop(kv.key, None)
        return number

    def _change_quota(self, kind, payload):
        if kind == Kind.QUOTA_REMOVE:
            if self.quotas.pop(QuotaRemoveRequest.FromString(payload).prefix, None) is None:
                raise RequestFails("QuotaNotFound")
            return
        request = QuotaSetRequest.FromString(payload)
        keys_max, bytes_max = self.quotas.get(request.prefix, (0, 0))
        keys_max = request.keys_max if request.HasField("keys_max") else keys_max
        bytes_max = request.bytes_max if request.HasField("bytes_max") else bytes_max
        self.quotas[request.prefix] = keys_max, bytes_max

    def _check_quotas(self, events):
        """Raises RequestFails if the events increase the usage of a quota that they exceed."""
        before = {kv.key: kv for kv in self.timeline.range(b"", None)} if self.quotas and events else {}
        after = {**before, **{kv.key: kv for kv in events}}
        for prefix, limits in self.quotas.items():
            for limit, old, new in zip(limits, _usage(prefix, before), _usage(prefix, after), strict=True):
                if limit and new > limit and new > old:
                    raise RequestFails("PrefixQuotaExceeded")

    def _compact(self, revision):
        if revision <= self.compact_revision:
            raise RequestFails("Compacted")
        if revision > self.timeline.revision:
            raise RequestFails("FutureRevision")
        self.compact_revision = revision
        self.history.compactions.append(Compaction(revision, self.simulator.next_order()))

    def _grant(self, request):
        if not request.ID:
            raise RequestFails("LeaseNotFound")
        if request.ID in self.leases:
            raise RequestFails("LeaseExists")
        self.leases[request.ID] = request.TTL
        start = LeaseStart(request.ID, request.TTL, self.simulator.next_order(), self.simulator.now)
        self.history.lease_starts.append(start)
        return pb.LeaseGrantResponse(ID=request.ID, TTL=request.TTL)

    def _end(self, lease, *, expired):
        del self.leases[lease]
        self.sessions.pop(lease, None)
        keys = sorted(key for key, each in self.attached.items() if each == lease)
        order = self.simulator.next_order()
        revision = self._write(delete_keys(keys, self.timeline.revision + 1), order)
        self.history.lease_ends.append(LeaseEnd(lease, revision, order, self.simulator.now, expired))


def _usage(prefix, keys):
    """Returns the number of existing keys below a prefix, and their size in bytes."""
    sizes = [len(key) + len(kv.value) for key, kv in keys.items() if kv.version and key.startswith(prefix)]
    return len(sizes), sum(sizes)
