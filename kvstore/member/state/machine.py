"""The replicated state machine: applies log entries, answers reads, and stores its state in LMDB.

    apply(entry) ─► Applier ─► Keyspace, Lessor, … ─► the write buffer
    turn()       ─► events to watchers · one slice of a compaction · a part of the write buffer is sent to LMDB
    committed    ─► it is read from LMDB from now on · durable_index increased

How the write buffer gets to LMDB is in storage.py.

Everything except snapshot_to() runs on the event loop's thread. Invariants (DESIGN.md):
  1. LMDB always holds the state after a complete entry, with that entry's index, written in one transaction.
  2. durable_index <= applied_index. The write-ahead log keeps every entry above durable_index.
  3. A batch takes effect at most once: the (incarnation, sequence) of each origin only grows.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import lmdb

from kvstore.member.commands import (
    ETCD_ORIGIN,
    READ_ONLY_VERSION,
    UnknownState,
    decode_commands,
    decode_header,
)
from kvstore.member.state.apply import txn
from kvstore.member.state.apply.applier import Applier, Outcome
from kvstore.member.state.apply.deletions import Deletions
from kvstore.member.state.auth.store import AuthStore
from kvstore.member.state.cluster import Cluster
from kvstore.member.state.encoding.records import ALARMS, META, QUOTAS
from kvstore.member.state.housekeeping import CallLater, Housekeeping
from kvstore.member.state.lessor import Lessor, load_leases
from kvstore.member.state.meters import StateMeter
from kvstore.member.state.mvcc import ranges
from kvstore.member.state.mvcc.compaction import Compaction
from kvstore.member.state.mvcc.keyspace import Deleted, Keyspace
from kvstore.member.state.mvcc.kv_hash import KvHash, hash_versions
from kvstore.member.state.mvcc.quotas import Quotas
from kvstore.member.state.mvcc.read_view import ReadView
from kvstore.member.state.storage import file_checksum, snapshot, tables
from kvstore.member.state.storage.backend import (
    DATABASE,
    BackendOptions,
    CallSoon,
    Failed,
    OpenBackend,
    open_backend,
)
from kvstore.member.state.storage.change_log import ChangeLogLimits
from kvstore.member.state.storage.flusher import Replacement, Storage
from kvstore.member.state.storage.process import META_BYTES
from kvstore.member.state.storage.space import Space
from kvstore.member.state.storage.write_buffer import FLUSH_BYTES, MemTable
from kvstore.member.state.watch.hub import LargeDeletion, WatchHub
from kvstore.pb.etcdserverpb_pb2 import AlarmType, RangeRequest, TxnRequest
from kvstore.pb.internal_pb2 import MemberRecord
from kvstore.shared.memory_budget import MemoryBudget
from kvstore.shared.scheduler import Job, Scheduler, blocking_scheduler, run_to_end

MAP_BYTES: Final = 64 << 30
REPLACED: Final = ".damaged"
"""Ends the name of a damaged database, which stays beside the one that has replaced it."""
CEILING_SHARE: Final = 0.9
"""Above this share of the map writes are refused even without a quota, because a full map would stop the member."""
SEAL_RECORDS: Final = 20_000
"""A memtable of the write buffer with this many records, or above MemoryBudget.commit, is closed, because storing and
dropping a larger one would take too long."""


def stored_conf(directory: str) -> bytes:
    """The raft configuration in a directory's database, read without opening it for writing; b"" if there is none.
    A member that was ended during its first start may have left an incomplete file, or a database without tables.
    Raises BadSnapshot."""
    path = os.path.join(directory, DATABASE)
    if not os.path.exists(path) or os.path.getsize(path) < META_BYTES:
        return b""
    try:
        return snapshot.read_meta(path, tables.CONF_KEY) or b""
    except snapshot.NoTables:
        return b""


def is_corrupt(directory: str, member_id: int) -> bool:
    """Whether the state in a directory has that member's alarm CORRUPT, or cannot be read."""
    place = tables.ALARM.pack(AlarmType.CORRUPT, member_id)
    try:
        return snapshot.read_value(os.path.join(directory, DATABASE), ALARMS, place) is not None
    except snapshot.BadSnapshot:
        return True


def _nothing() -> None:
    """The default of `wake`: turn() is called regularly anyway."""


def _never_soon(call: Callable[[], None]) -> None:
    """The default of call_soon_threadsafe: does nothing, because turn() polls the storage. The call must not run here,
    on the storage thread."""


def _no_jitter(low: float, high: float) -> float:
    return high


def _raise(problem: Exception) -> None:
    raise problem


class StateMachine:
    """Owns the parts of the replicated state: applies log entries to them, loads them and replaces them."""

    def __init__(
        self,
        directory: str,
        *,
        backend: str = "lmdb",
        map_bytes: int = MAP_BYTES,
        quota_bytes: int = 0,
        sync: bool = True,
        inherit_fds: Sequence[int] = (),
        on_failure: Failed = _raise,
        call_soon_threadsafe: CallSoon = _never_soon,
        now: Callable[[], float] | None = None,
        wake: Callable[[], None] = _nothing,
        call_later: CallLater | None = None,
        opener: OpenBackend = open_backend,
        memory_bytes: int = 1 << 40,
        uniform: Callable[[float, float], float] = _no_jitter,
        scheduler: Scheduler | None = None,
        change_log: ChangeLogLimits = ChangeLogLimits(),  # noqa: B008  a frozen value
    ) -> None:
        """Opens or creates the state in an existing directory. Blocks for the start of the storage process.

        backend: "lmdb" in production, through the storage process; "sync" commits in this process. map_bytes:
        address space, well above the quota. quota_bytes: 0 or less for none. inherit_fds: held open by the
        storage process while it lives. on_failure(problem): called if the storage fails; the member must stop.
        call_soon_threadsafe: runs a call on the loop. now: monotonic seconds; without it every turn stores all it can.
        wake: requests a turn(). call_later(seconds, call): with it and `now` the rate of compactions is
        limited; else each turn does a slice. opener: opens the database; simulations have their own. memory_bytes: that
        the member may use; with little, changes are stored sooner. uniform: as of Random, for the jitter of commits.
        scheduler: runs long work, and has the budget of a step; by default jobs run to their end immediately.
        """
        if backend not in ("lmdb", "sync"):
            raise ValueError(f"backend is 'lmdb' or 'sync', not {backend!r}")
        self.map_bytes = map_bytes
        self.memory_bytes = memory_bytes
        self._directory = directory
        self._on_failure = on_failure
        self.wake = wake
        self.on_durable: Callable[[int], None] | None = None
        """Called with the index up to which everything is in LMDB."""
        self.auth = AuthStore()
        self.quotas = Quotas()
        self.on_auth: Callable[[], None] = _nothing
        """Called in the turn after users, roles or permissions have changed, before watchers get any events."""
        self.on_leases: Callable[[], None] = _nothing
        """Called in the turn after leases were granted or claimed on the leader, or the first entry of a term was
        applied."""
        self.on_unreadable: Callable[[], None] = _nothing
        """Requests a full check, because another process or member suspects that the database is corrupt."""
        self.on_compared: Callable[[int, bytes], None] | None = None
        """See compare_at()."""
        self._compared_index = 0
        self._last_term = 0  # of which on_leases() knows
        self.meter = StateMeter()
        self.scheduler = scheduler or blocking_scheduler()
        self.space = Space(quota_bytes, int(map_bytes * CEILING_SHARE), self._unflushed_bytes)
        self.storage = Storage(
            directory,
            BackendOptions(
                in_process=backend == "sync", map_bytes=map_bytes, sync=sync, inherit_fds=tuple(inherit_fds)
            ),
            opener=opener,
            call_soon=call_soon_threadsafe,
            meter=self.meter,
            scheduler=self.scheduler,
            on_seal=self._add_position,
            on_committed=self._committed,
            on_failure=self._storage_failed,
            flush_bytes=min(FLUSH_BYTES, MemoryBudget(memory_bytes).commit),
            change_log=change_log,
        )
        self._now = now
        self._seal_bytes = MemoryBudget(memory_bytes).commit
        self._broken = False
        """Applying an entry or the storage has failed: nothing more is applied or stored."""
        self._apply_seconds = 0.0
        """For the current entry so far."""
        self.freed_revision = 0
        """Superseded versions are removed up to here in LMDB, and the space they took is free."""
        self._housekeeping = Housekeeping(
            self.storage,
            self.scheduler.budget.items,
            now=now,
            call_later=call_later,
            wake=self._wake,
            uniform=uniform,
        )
        self.storage.open()
        try:
            self._load()
        except lmdb.Error:
            self.storage.close()
            raise
        self.hub = WatchHub(
            self.keyspace, listening=self._listen, wake=self._wake, budget=self.scheduler.budget
        )

    # Applying

    def apply(self, index: int, term: int, data: bytes) -> list[Outcome] | None:
        """Applies one committed entry. b"" only increases the applied index.

        Returns the outcomes of the commands in order, or None if the entry or its batch (commands.py) was applied
        before. A large entry takes several calls: None, with the applied index still below the entry's, means that
        more of it remains. Others may read in between.
        """
        if index <= self.applied_index:
            return None
        if self._broken:
            raise RuntimeError("the state machine has failed, and applies no further entries")
        if not data:
            self._applied(index, term)
            return []
        header = decode_header(data)
        origin, batch_id = header.origin, (header.incarnation, header.sequence)
        if batch_id <= self._batches.get(origin, (0, 0)):
            self._applied(index, term)
            return None
        self._broken = True  # until this returns, so that nothing is stored after an exception
        began = self.meter.clock()
        if origin != ETCD_ORIGIN and ETCD_ORIGIN in self._batches:
            del self._batches[ETCD_ORIGIN]
            self._write_buffer.filling.operations[META, tables.batch_key(ETCD_ORIGIN)] = None
            self._applier.succeed_etcd()
        if self._write_buffer.is_partial:
            self.keyspace.resume()
            outcomes = self._applier.proceed()
        else:
            outcomes = self._applier.begin(decode_commands(data), index, term)
        self._apply_seconds += self.meter.clock() - began
        if outcomes is None:
            self.keyspace.suspend()
            self._write_buffer.is_partial = True
            self._write_buffer.split(8 * self.scheduler.budget.bulk_items)
        else:
            self._write_buffer.is_partial = False
            self._applier.log_authors()
            self._applier.measured(self._apply_seconds)
            self._apply_seconds = 0.0
            self._batches[origin] = batch_id
            operations = self._write_buffer.filling.operations
            operations[META, tables.batch_key(origin)] = tables.BATCH_MARK.pack(*batch_id)
            self._applied(index, term)
        self._broken = False
        return outcomes

    def apply_config(
        self, index: int, term: int, conf: bytes, *, members: Collection[int], added: Sequence[MemberRecord]
    ) -> None:
        """Applies one committed configuration. conf: its encoding, stored unchanged. added: records of new members.
        All others that are not in `members` are removed for good."""
        if index <= self.applied_index:
            return
        if self._broken:
            raise RuntimeError("the state machine has failed, and applies no further entries")
        self.store_soon()
        self._record_version_of(added)
        self.cluster.reconfigure(conf, members, added, self._write_buffer.filling)
        self._applied(index, term)

    def _record_version_of(self, records: Iterable[MemberRecord]) -> None:
        if any(record.read_only for record in records):
            self._applier.record_feature_version(READ_ONLY_VERSION)

    @property
    def is_cut_over(self) -> bool:
        """Whether another cluster has taken over: what is here may be out of date."""
        return self._applier.is_cut_over

    @property
    def feature_version(self) -> int:
        """The level of commands that a member must know to read this state."""
        return self._applier.feature_version

    def last_batch(self, origin: int) -> tuple[int, int]:
        """(incarnation, sequence) of the last applied batch from this member, (0, 0) if there is none."""
        return self._batches.get(origin, (0, 0))

    def turn(self) -> bool:
        """To be called after each series of apply(): notifies watchers, compacts and stores. True: call it again
        soon."""
        if self._broken:
            return False
        if self.storage.is_committing:
            self.storage.backend.poll()
        if self.auth.changed:
            self.auth.changed = False
            self.on_auth()
        if self.lessor.unscheduled or self.applied_term != self._last_term:
            self._last_term = self.applied_term
            self.on_leases()
        # Do not deliver a partially applied revision.
        more = not (self.hub.is_idle or self.keyspace.changing) and self.hub.turn()
        if not (self.deletions.is_idle or self.keyspace.changing):
            more = self.deletions.turn(0.0 if self._now is None else self._now()) or more
        return self._housekeeping.step(self.keyspace, self._compaction, self.applied_index) or more

    def store_soon(self) -> None:
        """Flushes to LMDB within URGENT_FLUSH_AFTER_S (write_buffer.py)."""
        self._write_buffer.is_urgent = True

    # Reading

    def range(self, request: RangeRequest) -> tuple[int, bytes]:
        """(current revision, RangeResponse without its header). Raises Compacted, FutureRevision."""
        meter, single = self.meter, not request.range_end
        if not meter.times_read(single):
            return self.keyspace.revision, ranges.answer(self.keyspace, request)
        began, ok = meter.clock(), False
        try:
            answer = self.keyspace.revision, ranges.answer(self.keyspace, request)
            ok = True
        finally:
            meter.read(meter.clock() - began, ok, request.key, request.range_end)
        return answer

    def get(self, key: bytes) -> tuple[int, bytes]:
        """As range(), for a request with this key and nothing else."""
        meter = self.meter
        if not meter.times_read(single=True):
            return self.keyspace.revision, ranges.answer_get(self.keyspace, key)
        began = meter.clock()
        answer = self.keyspace.revision, ranges.answer_get(self.keyspace, key)
        meter.read(meter.clock() - began, True, key, b"")
        return answer

    def read(self, request: RangeRequest | TxnRequest) -> Job[tuple[int, ranges.Parts]]:
        """Answers a range or a read-only transaction. Returns the revision at its start, and the response."""
        keyspace, revision = self.keyspace, self.revision
        if isinstance(request, RangeRequest):
            return revision, (yield from ranges.read(keyspace, request))
        return revision, (yield from txn.read_only(keyspace, request))

    def hash_for_client(self, revision: int = 0) -> Job[KvHash]:
        """As hash_versions(), but a compaction to this revision changes nothing."""
        return hash_versions(self.keyspace, revision, self._compaction.hashes.get(revision or self.revision))

    @property
    def revision(self) -> int:
        return self.keyspace.revision

    @property
    def compact_revision(self) -> int:
        return self.keyspace.compact_revision

    @property
    def physical_compact_revision(self) -> int:
        """Superseded versions are removed up to here; equal to compact_revision when compaction has finished."""
        return self._compaction.progress

    @property
    def backlog_records(self) -> int:
        return self._write_buffer.record_count

    @property
    def backlog_bytes(self) -> int:
        """Memory of what is not in LMDB yet. 0 while an entry is applied in part, because that must go on."""
        return 0 if self._write_buffer.is_partial else self._write_buffer.byte_count

    @property
    def db_size(self) -> int:
        return self.space.db_size

    @property
    def db_size_in_use(self) -> int:
        return self.space.db_size_in_use

    @property
    def reader_count(self) -> int:
        """Open read transactions, including those of other processes."""
        return int(self.storage.reader.env.info()["num_readers"])

    # Storing

    def flush(self) -> None:
        """Blocks until everything applied is in LMDB. Raises StorageFailed."""
        storage = self.storage
        assert not self._write_buffer.is_partial, "an entry is applied in part"
        while not self._broken and not storage.is_flushed:
            storage.flush()
            if storage.is_committing:
                storage.backend.drain()

    def flush_and_close(self) -> None:
        """An entry that is applied in part is left to the log, and so is what the write buffer has besides."""
        try:
            if not self._write_buffer.is_partial:
                self.flush()
        finally:
            self.abandon()
        file_checksum.store(self.path)

    def abandon(self) -> None:
        """Closes without storing pending changes, as in a crash. A commit that has begun is finished."""
        self._broken = True
        self.storage.close()

    def snapshot_to(self, path: str) -> tuple[int, int, int]:
        """Writes a consistent copy of the database to a new file and returns its (index, term, revision).
        Blocks, but may be called in a thread, where it does not delay writes."""
        return self.storage.snapshot_to(path)

    def release_dead_readers(self) -> None:
        """Call this after another process that read the database was killed, so that its pages can be reused."""
        self.storage.reader.env.reader_check()

    @staticmethod
    def snapshot_conf(path: str) -> bytes:
        """The raft configuration in a snapshot. Raises BadSnapshot."""
        return snapshot.read_meta(path, tables.CONF_KEY) or b""

    @staticmethod
    def snapshot_feature_version(path: str) -> int:
        """The level of commands that a member must know to install the snapshot. Raises BadSnapshot."""
        return tables.known_feature_version(snapshot.read_meta(path, tables.FEATURE_VERSION_KEY), path)

    def open_snapshot(self, path: str) -> Replacement:
        """Prepares switch_to(): durably replaces the database's file by a snapshot, and opens that. Nothing may be
        applied meanwhile; reading goes on. Blocks, but may be called in a thread. Raises BadSnapshot, UnknownState."""
        self._is_being_replaced = True
        return self.storage.replace(path)

    def switch_to(self, snapshot: Replacement, leases: Lessor | None = None) -> Callable[[], None]:
        """Replaces the state by that of an opened snapshot. Watchers continue where they were. Leases have no deadline
        until the next promote(). Returns a function that closes the former database; it blocks, and may be called in a
        thread. leases: the snapshot's, if the caller has loaded them in a job."""
        revision_before, began = self.keyspace.revision, self.meter.clock()
        close_former = self.storage.switch_to(snapshot)
        self._broken = False
        self._load(leases)
        self.hub.replaced(self.keyspace, revision_before)
        self._listen(self.hub.listening)
        self.meter.install_seconds.observe(self.meter.clock() - began)
        if self.on_durable is not None:
            self.on_durable(self.durable_index)
        return close_former

    def _load(self, leases: Lessor | None = None) -> None:
        reader = self.storage.reader
        try:
            level = tables.known_feature_version(
                reader.get(META, tables.FEATURE_VERSION_KEY), self._directory
            )
        except UnknownState:
            self.storage.close()
            raise
        applied = tables.load_applied(reader)
        self.applied_index = self.durable_index = applied.entry_index
        self._loaded_index, self._is_being_replaced = applied.entry_index, False
        self.applied_term = applied.term
        self._write_buffer = self.storage.write_buffer
        self.keyspace = Keyspace(
            reader,
            self._write_buffer,
            revision=applied.revision,
            compact_revision=applied.compact_revision,
            key_count=tables.load_key_count(reader),
            meter=self.meter,
            scheduler=self.scheduler,
        )
        self._compaction = Compaction(target=applied.compact_revision, progress=applied.compacted_to)
        self.freed_revision = applied.compacted_to
        self._batches = tables.load_batches(reader)
        self._apply_seconds = 0.0
        self.lessor = run_to_end(load_leases(reader, self.scheduler)) if leases is None else leases
        self.cluster = Cluster(reader)
        self.alarms = tables.load_alarms(reader)
        self.auth.load(reader)
        self.quotas.load(reader)
        self.keyspace.quotas = self.quotas if self.quotas else None
        self.deletions = Deletions(self.keyspace, self.lessor, self._deleted, self.memory_bytes // 2)
        self._applier = Applier(
            self.keyspace,
            self._write_buffer,
            self.lessor,
            self.deletions,
            self.cluster.members,
            self.alarms,
            self._compaction,
            self.auth,
            self.quotas,
            self.space,
            level,
        )
        self._record_version_of(self.cluster.members.values())  # added by a version that did not record it
        self.space.db_size = 0
        self.space.file_measured(*self.storage.reader.sizes())

    def _applied(self, index: int, term: int) -> None:
        self.applied_index, self.applied_term = index, term
        filling = self._write_buffer.filling
        filling.applied_index = index
        if (
            len(filling.records) >= SEAL_RECORDS
            or filling.record_bytes >= self._seal_bytes
            or index == self._compared_index
        ):
            self.storage.seal()

    def compare_at(self, index: int) -> None:
        """Stores the state as of this entry, which is not applied yet, and then calls on_compared(index, sums). The
        sums are equal on all members with the same state."""
        self._compared_index = index

    def _add_position(self, memtable: MemTable) -> None:
        """Adds the index and revision that a memtable ends at, and counters as of there."""
        memtable.applied_index = self.applied_index
        memtable.last_revision = self.keyspace.revision
        memtable.compacted_to = self._compaction.progress
        memtable.operations[META, tables.APPLIED_KEY] = tables.APPLIED.pack(
            self.applied_index,
            self.applied_term,
            self.keyspace.revision,
            self.keyspace.compact_revision,
            self._compaction.progress,
        )
        memtable.operations[META, tables.KEY_COUNT_KEY] = self.keyspace.key_count.to_bytes(8, "big")
        for prefix, record in self.quotas.take_changed():
            memtable.operations[QUOTAS, prefix] = record

    def _committed(self, memtable: MemTable) -> None:
        """LMDB has this memtable, which is read from there from now on."""
        self.keyspace.committed_revision = memtable.last_revision
        self.freed_revision = memtable.compacted_to
        self.durable_index = memtable.applied_index
        if self.durable_index == self._compared_index:
            self._compared_index = 0
            if self.on_compared is not None:
                self.on_compared(self.durable_index, tables.comparable_sums(self.storage.reader))
        self.space.file_measured(*self.storage.reader.sizes())
        if self.on_durable is not None:
            self.on_durable(self.durable_index)
        if not self._compaction.done or self._write_buffer.memtables[0] is not self._write_buffer.filling:
            self.wake()

    @property
    def path(self) -> str:
        """The database's file."""
        return os.path.join(self._directory, DATABASE)

    @property
    def is_unconfirmed_copy(self) -> bool:
        """Whether the database was copied from another member, and has not been compared with a quorum since."""
        return os.path.exists(self.path + snapshot.UNCONFIRMED)

    def confirm_copy(self, index: int) -> None:
        """Records that the state at this index matched a quorum's, unless a snapshot has replaced that state since."""
        if index >= self._loaded_index and not self._is_being_replaced and self.is_unconfirmed_copy:
            os.unlink(self.path + snapshot.UNCONFIRMED)

    @property
    def replaced_at(self) -> float:
        """When the damaged database was replaced that is still kept, in s since 1970; 0: there is none."""
        try:
            return os.stat(self.path + REPLACED).st_ctime
        except FileNotFoundError:
            return 0.0

    def _storage_failed(self, problem: Exception) -> None:
        self._broken = True
        self._on_failure(problem)

    def _unflushed_bytes(self) -> int:
        return self._write_buffer.record_bytes

    def _wake(self) -> None:
        self.wake()

    def _deleted(self, deleted: Deleted) -> None:
        keyspace = self.keyspace
        if self.hub.listening:
            view, records = ReadView(keyspace, deleted.revision - 1), keyspace.tombstones(deleted)
            self.hub.deleted(
                LargeDeletion(deleted.revision, deleted.keys, records, keyspace.replaced_by, view.close)
            )

    def _listen(self, wanted: bool) -> None:
        self.keyspace.listener = self.hub.written if wanted else None
