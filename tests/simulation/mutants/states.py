"""Mutants of the state machine, compaction, watches and leases. Each mutant injects a bug that a real store has had.
Its docstring starts with the bug's row in the catalogue of bugs (FOUND.md). The simulator of whole members detects
these bugs.
"""

from kvstore.member.api.services.kv import KvService
from kvstore.member.api.services.lease import LeaseService
from kvstore.member.api.services.watch import WatchStream
from kvstore.member.replication.lease_manager import LeaseManager
from kvstore.member.replication.log_trimming import NOTHING, FollowerNeeds
from kvstore.member.state.apply.applier import KeyCommands
from kvstore.member.state.apply.lease_commands import LeaseCommands
from kvstore.member.state.lessor import Lessor
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.mvcc.compaction import Compaction
from kvstore.member.state.mvcc.keyspace import Keyspace
from kvstore.member.state.storage import tables
from kvstore.member.state.storage.write_buffer import WriteBuffer
from kvstore.member.state.watch.catch_up import CatchUp
from kvstore.member.state.watch.feed import Feed
from kvstore.member.state.watch.history_pass import HistoryPass
from kvstore.member.state.watch.hub import WatchHub
from kvstore.member.wal.writer import WalWriter
from kvstore.pb.etcdserverpb_pb2 import PutRequest, RangeRequest
from tests.simulation.mutants.patches import describe, edited, instead_of, replaced

# The log


small_frame_reported_before_it_is_written = edited(
    WalWriter._write_directly, "self._append(number, batch)", "self._queue.put(_Submission(number, batch))"
)
"""35: a small write is reported as finished before it is written."""


@instead_of(FollowerNeeds, "first_needed")
def log_trimmed_under_a_follower(original, self, matches, committed, now, archived=NOTHING):
    """30: the leader trims its log while a follower is sent a snapshot, so that it needs another one, and so on."""
    return NOTHING


# Applying and reading


@instead_of(KvService, "range")
def range_of_local_state(original, self, call, data):
    """25: a linearizable range is served from the local state."""
    self._answer(call, RangeRequest.FromString(data))


batch_applied_again = edited(StateMachine.apply, "batch_id <= self._batches.get(origin, (0, 0))", "False")
"""50: a batch that was sent again to a new leader is applied twice."""
batches_forgotten_at_restart = replaced(tables, "load_batches", lambda reader: {})
"""36: a restart forgets which batches had been applied."""
revision_moved_by_nothing = edited(Keyspace.end, "if self._sub:", "if True:")
"""37: a command that changes nothing creates a revision."""
oldest_generation_read_first = edited(WriteBuffer.latest, "reversed(self.memtables)", "self.memtables")
"""25: for a key written twice since the last commit of the database, the older version is read."""
keys_in_no_order = edited(LeaseCommands._end_lease, "sorted(lease.keys)", "list(lease.keys)")
"""56: the keys of a revoked lease are deleted in a different order on each member."""


# Compaction


tombstone_at_the_target_removed = edited(Compaction._remove, "< self.target", "<= self.target")
"""44: a compaction to the revision of a delete removes the delete event from watches that start there."""
compaction_goes_too_far = edited(
    Compaction.step, "reachable = min(self.target, committed_revision)", "reachable = committed_revision"
)
"""37: compaction removes versions after the compacted revision."""


compacted_history_read = edited(
    CatchUp._assign_arrivals,
    "self._context.cancel(watcher)",
    "watcher.next_revision = history.compact_revision",
    "watcher.sink.compacted(watcher, history.compact_revision)",
    "self.add(watcher)",
)
"""44: a watch that needs compacted events is not cancelled, and skips them."""


# Watches


watch_goes_back_after_a_snapshot = edited(
    WatchHub.replaced, "self._fall_behind(watcher)", "watcher.next_revision -= 3; self._fall_behind(watcher)"
)
"""43: after a snapshot was installed, a watch receives old events again."""
watch_jumps_over_a_snapshot = edited(WatchHub.replaced, "watcher.next_revision > history.revision", "True")
"""46: a watch does not receive the events that a snapshot contains."""
future_watch_hears_the_present = edited(
    WatchHub._go_live,
    "self._live.feed.add(watcher)",
    "watcher.next_revision = self._history.revision + 1; self._live.feed.add(watcher)",
)
"""43: a watch with a future start revision receives earlier events."""
starved_watch_loses_events = edited(
    Feed._leave_behind,
    "self._context.fall_behind(watcher)",
    "watcher.next_revision = backlog.events[-1][0] + 1; self._context.fall_behind(watcher)",
)
"""44: events that do not fit into the buffer of a slow watch are dropped."""
progress_ahead_of_events = replaced(WatchHub, "synced", lambda self, watcher: watcher.alive)
"""45: a progress notification is sent before the events up to its revision."""


@instead_of(HistoryPass, "_hand_over")
def last_revision_handed_over_twice(original, self, go_live, rewound_watchers=set()):  # noqa: B006, kept between calls
    """45: the last revision that a watch has read from the history is read again."""

    def rewind_once(watcher):
        if watcher in rewound_watchers:  # or the watch would never catch up, and the schedule never end
            go_live(watcher)
        else:
            rewound_watchers.add(watcher)
            watcher.next_revision -= 1
            self.latecomers.append(watcher)

    original(self, rewind_once)


@instead_of(Keyspace, "history")
def revision_torn_apart(original, self, revision, sub=0):
    """45: a slice of history ends within a revision, and the rest of the revision is lost."""
    for count, record in enumerate(original(self, revision, sub)):
        if count == 5 and int.from_bytes(record[8:12], "big"):
            continue
        yield record


event_after_cancel = replaced(WatchStream, "_drop", lambda self, watch: None)
"""57: a cancelled watch still sends events."""


# Leases


stale_expiry_obeyed = edited(LeaseCommands._expire, "request.term == self.term", "True")
"""48: a lease expires because of a proposal of a former leader."""
expired_lease_revived = edited(Lessor.renew, "lease.deadline <= now", "False")
"""48: a lease is renewed after its expiry was proposed."""
renewal_by_a_former_leader = edited(
    LeaseManager._renew, "self._confirm(confirmed, len(positions))", "confirmed(None)"
)
"""48: a leader renews leases without confirming that it still leads, and begins to do so when it is elected."""
clock_begins_before_the_log_is_applied = edited(
    LeaseManager._begin_term, "self._machine.applied_term != term", "False"
)
"""49: a new leader starts the clocks of the leases before it has applied its log."""
new_leader_shortens_leases = edited(Lessor.promote, "now + left_s", "now + left_s / 2")
"""49: a new leader gives leases less time than the old one may have granted."""
new_leader_forgets_deadlines = edited(Lessor.promote, "now + left_s", "now + 1e9")
"""49: after a change of leaders, leases never expire."""
renewal_with_its_mark_in_the_log = edited(Lessor.renew, "elif lease.checkpoint_ms", "elif False")
"""49: a renewal does not clear the lease checkpoint, so that the next leader gives the lease too little time."""


@instead_of(KeyCommands, "_put")
def missing_lease_dropped(original, self, payload):
    """50: a put with a lease that does not exist succeeds without a lease."""
    request = PutRequest.FromString(payload)
    if request.lease and not self.lease_exists(request.lease):
        request.lease = 0
    return original(self, request.SerializeToString())


@instead_of(KeyCommands, "_move_to_lease")
def key_stays_on_its_old_lease(original, self, key, old_lease, lease):
    """50: a put without a lease does not detach the key from its old lease."""
    current = self.keyspace.current(key)
    if lease or current is None or not current.version:
        original(self, key, old_lease, lease)


leases_forgotten_at_restart = edited(
    StateMachine._load, "run_to_end(load_leases(reader, self.scheduler))", "Lessor(self.scheduler)"
)
"""51: leases are not loaded after a restart or a snapshot."""
time_to_live_of_local_state = edited(LeaseService.time_to_live, "self._context.read(call, lambda: ", "(")
"""25: the TTL of a lease is read from state that is behind."""

describe(__name__)
