"""A state machine that tests drive entry by entry, the log that it applied, and a naive model to compare with.

A job is long work that the scheduler runs in steps. Its budget limits the items and bytes of one step.
"""

import os
from collections import deque
from dataclasses import dataclass, field

from kvstore.errors import StoreError
from kvstore.member.commands import Kind, encode_batch
from kvstore.member.state.encoding.large_records import whole_entries
from kvstore.member.state.encoding.long_keys import tree_entries
from kvstore.member.state.encoding.records import FLAGS_AT, KEYS, LONG_KEYS, bound, is_bucket, records_in
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.kv_hash import hash_versions
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.internal_pb2 import MemberRecord
from kvstore.pb.mvccpb_pb2 import Event, KeyValue
from kvstore.shared.scheduler import Budget, Scheduler, run_to_end
from tests.support.closing import close_later

MAP_BYTES = 1 << 30


def open_machine(directory, backend="sync", **options):
    """Returns a state machine that is closed at the end of the test, unless the test closes it earlier."""
    options.setdefault("call_soon_threadsafe", lambda call: None)  # turn() and flush() poll for commits
    machine = StateMachine(str(directory), backend=backend, map_bytes=MAP_BYTES, sync=False, **options)
    close_later(machine.abandon)
    return machine


def tiny(items, bytes_max=1 << 20):
    """Returns a budget with which every job yields after a few items."""
    return Budget(items, items, bytes_max)


def hash_kv(machine, revision=0):
    return run_to_end(hash_versions(machine.keyspace, revision))


def read_page(keyspace, start, end, revision=None, **options):
    with ReadView(keyspace, revision or keyspace.revision) as view:
        return view.page(start, end, **{"bulk": True, **options})


def scan(keyspace, start, end, revision=None):
    """Returns (key, record) of each existing key, without the fast path of a ReadView."""
    highest = bound(revision or keyspace.revision)
    versions = [(key, keyspace.as_of(record, highest)) for key, record in keyspace.newest_in(start, end)]
    return [(key, record) for key, record in versions if not record[FLAGS_AT]]


def newest_entries(txn, tables):
    """Yields (LMDB key in the table `keys`, whole record with its check) for each key, whatever the data format."""
    for db_key, stored in whole_entries(txn, tables, KEYS):
        if not is_bucket(db_key):
            yield db_key, stored
        elif stored:
            yield from ((db_key, record) for record in records_in(stored))
        else:
            yield from ((db_key, record) for _, record in tree_entries(txn, tables[LONG_KEYS], db_key))


def member_at(level):
    """Returns the record of a member with this feature version."""
    return MemberRecord(member=pb.Member(ID=1, name="m"), data_id=1, level=level)


def replica_at(directory, level, **options):
    """Returns a Replica whose cluster has one member with this feature version."""
    replica = Replica(directory, **options)
    replica.log.append(b"")
    replica.machine.apply_config(1, 1, b"conf", members=[1], added=[member_at(level)])
    replica.machine.flush()
    return replica


# Operations of a transaction


def put(key, value=b"", **options):
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **options))


def get(key, range_end=b"", **options):
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=range_end, **options))


def delete(key, range_end=b"", **options):
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end, **options))


def nested(*then, compare=(), otherwise=()):
    return pb.RequestOp(request_txn=pb.TxnRequest(compare=compare, success=then, failure=otherwise))


def whole(machine, outcome):
    """Returns the outcome with its complete response, after reading the ranges that applying has deferred."""
    if isinstance(outcome, StoreError) or isinstance(outcome[1], bytes):
        return outcome
    revision, reply = outcome
    return revision, b"".join(run_to_end(reply.read(machine.keyspace)))


class Replica:
    """A state machine and the log that it applied. Reopening replays the log, as a member does."""

    def __init__(self, directory, backend="sync", budget=None, **options):
        """Jobs run to their end immediately, unless a test sets `step_s`, the simulated duration of a step. The
        remaining steps of a job then wait in `due`.
        """
        self.due, self.step_s, self._time_s = deque(), 0.0, 0.0
        options.setdefault("scheduler", Scheduler(lambda call: self.due.append(call), budget, self._clock))
        os.makedirs(directory, exist_ok=True)
        self.directory = str(directory)
        self.backend = backend
        self.term = 1
        self.log = []
        self.options = options
        self._has_new_work = False
        self._open()

    def _clock(self):
        self._time_s += self.step_s
        return self._time_s

    def apply(self, *commands, **options):
        """Applies one entry with these commands, and returns their outcomes. `options` go to apply_only()."""
        return [whole(self.machine, outcome) for outcome in self.apply_only(*commands, **options)]

    def apply_only(self, *commands, between=lambda: None, authors=b""):
        """Like apply(), but leaves deferred ranges unread. `between` is called whenever applying the entry yields."""
        encoded = [(kind, request.SerializeToString()) for kind, request in commands]
        sequence = len(self.log) + 1
        self.log.append(encode_batch(encoded, origin=1, incarnation=1, sequence=sequence, authors=authors))
        outcomes = None
        while self.machine.applied_index < sequence:
            outcomes = self.machine.apply(sequence, self.term, self.log[-1])
            if self.machine.applied_index < sequence:
                between()
        assert outcomes is not None, "a new entry is never skipped"
        return outcomes

    def do(self, kind, request):
        """Applies one command. Raises StoreError if the command is rejected."""
        (outcome,) = self.apply((kind, request))
        if isinstance(outcome, StoreError):
            raise outcome
        return outcome

    def put(self, key, value=b"", lease=0):
        return self.do(Kind.PUT, pb.PutRequest(key=key, value=value, lease=lease))[0]

    def delete(self, key, range_end=b""):
        return self.do(Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=key, range_end=range_end))[0]

    def compact(self, revision):
        self.do(Kind.COMPACT, pb.CompactionRequest(revision=revision))

    def grant(self, lease_id, ttl_s=60):
        self.do(Kind.LEASE_GRANT, pb.LeaseGrantRequest(ID=lease_id, TTL=ttl_s))

    def revoke(self, lease_id):
        return self.do(Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))[0]

    def txn(self, request):
        revision, body = self.do(Kind.TXN, request)
        response = pb.TxnResponse.FromString(body)
        response.header.revision = revision
        return response

    def range(self, key, range_end=b"", **options):
        request = pb.RangeRequest(key=key, range_end=range_end, **options)
        return pb.RangeResponse.FromString(self.machine.reads.range(request)[1])

    def values(self, revision=0):
        return {kv.key: kv.value for kv in self.range(b"\0", b"\0", revision=revision).kvs}

    def step(self):
        """Runs an iteration of the event loop in which one step of a job uses up the time slice. Returns whether work
        remains."""
        step_s, self.step_s = self.step_s, 1.0
        self._has_new_work = False
        for _ in range(len(self.due)):
            self.due.popleft()()
        has_more = self.machine.turn()
        self.step_s = step_s
        return has_more or self._has_new_work or bool(self.due)

    def _open(self):
        self.machine = open_machine(self.directory, self.backend, **self.options)
        self.machine.on_work.append(self._wake)

    def _wake(self):
        self._has_new_work = True

    def turns(self):
        """Calls turn() and runs the jobs until there is nothing left to do."""
        for _ in range(10_000):
            self._has_new_work = False
            while self.due and not self.step_s:
                self.due.popleft()()
            if not (self.machine.turn() or self._has_new_work):
                return
        raise AssertionError("turn() still has work after 10,000 calls")

    def reopen(self, *, crash):
        if crash:
            self.machine.abandon()
        else:
            self.machine.flush_and_close()
        self._open()
        self.replay()

    def replay(self):
        for number, entry in enumerate(self.log, 1):
            while self.machine.applied_index < number:
                self.machine.apply(number, self.term, entry)


@dataclass
class Model:
    """The expected key space: a full copy at every revision."""

    revision: int = 1
    compacted: int = 0
    states: dict[int, dict[bytes, KeyValue]] = field(default_factory=lambda: {1: {}})
    events: list[tuple[int, Event]] = field(default_factory=list)

    @property
    def now(self):
        """The key-value pairs at the current revision, by key."""
        return self.states[self.revision]

    def write(self, puts, deletes):
        """Records one command. `puts` maps keys to (value, lease), and `deletes` may include missing keys."""
        deleted = sorted(key for key in deletes if key in self.now)
        if not puts and not deleted:
            return
        before = self.now
        after = dict(before)
        revision = self.revision + 1
        for key in deleted:
            del after[key]
            event = Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=revision), prev_kv=before[key])
            self.events.append((revision, event))
        for key, (value, lease) in puts.items():
            old = before.get(key)
            kv = KeyValue(key=key, mod_revision=revision, value=value, lease=lease)
            kv.create_revision = old.create_revision if old else revision
            kv.version = old.version + 1 if old else 1
            after[key] = kv
            self.events.append((revision, Event(kv=kv, prev_kv=old)))
        self.revision = revision
        self.states[revision] = after

    def within(self, key, range_end, revision=0):
        state = self.states[revision or self.revision]
        return [state[candidate] for candidate in sorted(state) if matches(candidate, key, range_end)]


def matches(candidate, key, range_end):
    if not range_end:
        return candidate == key
    return candidate >= key and (range_end == b"\0" or candidate < range_end)


class RecordingSink:
    """Records what it receives. Accepts no events while is_ready is False."""

    def __init__(self):
        self.is_ready = True
        self.batches = []
        self.compacted_at = self.too_large_at = None

    def ready(self, watcher, size):
        return self.is_ready

    def events(self, watcher, revision, parts, count):
        assert self.is_ready, "events were delivered to a sink that is not ready"
        assert self.compacted_at is None, "events were delivered after the watch was compacted"
        events = list(pb.WatchResponse.FromString(b"".join(parts)).events)
        assert len(events) == count
        assert events[-1].kv.mod_revision == revision
        self.batches.append((revision, events))

    def compacted(self, watcher, compact_revision):
        assert self.compacted_at is None, "notified twice"
        self.compacted_at = compact_revision

    def too_large(self, watcher, revision):
        assert self.too_large_at is None, "notified twice"
        self.too_large_at = revision

    @property
    def received(self):
        return [event for _, events in self.batches for event in events]

    @property
    def keys(self):
        return [(event.kv.mod_revision, event.kv.key) for event in self.received]
