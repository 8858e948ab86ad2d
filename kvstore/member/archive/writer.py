"""Copies the committed entries of the write-ahead log to the archive, and writes heartbeats while no entries arrive."""

import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from kvstore.member.archive import lineage
from kvstore.member.archive.checkpoints import Checkpoint, thinned
from kvstore.member.archive.entries import Stamped, Stamper, encode_blocks, witness
from kvstore.member.archive.format import Header, Identity, Parent
from kvstore.member.archive.layout import File, Heartbeat, Segment
from kvstore.member.archive.lineage import Choice
from kvstore.member.archive.log_tail import LogGap, LogTail, read_log
from kvstore.member.archive.repository import Repository
from kvstore.member.archive.tracker import NOT_RESTORABLE, Observation

SEGMENT_BYTES: Final = 4 << 20
"""A segment is closed at this uncompressed size, which bounds the archiver's memory while it catches up."""
HEARTBEAT_MS: Final = 30_000
"""An idle store writes a heartbeat this often, so that a restore can tell that the archive covers recent times. A
heartbeat is a file that says that the log had no newer entries."""
WITNESS_ENTRIES: Final = 8
"""A new history searches this many entries back in the log for an entry with data. That entry's fingerprint (the
witness) lets later leaders recognize the history."""
WAITING_MAX: Final = 10_000
"""During an outage, queued observations are merged in pairs when they exceed this number. The timestamps of their
entries then depend on the proposal times."""


@dataclass(frozen=True)
class Task:
    """The configuration that a leader passes to its archiver."""

    url: str
    key_file: str
    retention_s: float  # 0: forever
    name: str  # the leader's name, for display
    cluster_id: int
    data_ids: tuple[int, ...]
    restored_from: str  # the history from which the data directory was restored, or ""
    log: str  # the directory of the write-ahead log
    database: str  # the LMDB file
    map_bytes: int
    spool: str  # a directory for a temporary copy of the database


@dataclass(frozen=True)
class Environment:
    """The archiver's clocks, source of IDs and log. Simulations replace them."""

    log: Callable[..., None]
    """Called with a level ("info" or "warn"), a message and named fields for the member's log."""
    now: Callable[[], float] = time.monotonic
    wall_s: Callable[[], float] = time.time
    new_id: Callable[[], str] = lambda: secrets.token_hex(8)


@dataclass
class Session:
    """An unbroken stretch of writing to one history. The writer and the maintenance thread share it.

    A gap or a divergence starts a new session, so an inspection result for the old session cannot be mistaken for a
    result for the new session."""

    history_id: str
    identity: Identity
    age_ms: Callable[[], int]
    # The writer sets these fields.
    written: int
    """Every entry of the session up to this index has been archived."""
    stored: int
    """The member's database file has the entries up to this index."""
    # Maintenance sets these fields.
    is_intact: bool = False
    """Whether the verified files include a base snapshot and an unbroken log from there to `written`."""
    has_conflict: bool = False
    """Whether another cluster has written different entries to the history."""
    listed: tuple[int, float] = (0, 0.0)
    """The history's last index according to the latest listing of its files, and the monotonic time of that listing."""
    base_age_ms: int = 0
    """The age of the newest base snapshot of this session. The snapshot can be restored by time only once a later file
    exists."""


@dataclass
class _Batch:
    """Entries that have been read from the log but not yet stored."""

    entries: list[Stamped] = field(default_factory=list)
    size: int = 0


class Writer:
    """Turns the leader's observations (its reports of how far it has applied the log) into segments and heartbeats."""

    def __init__(self, task: Task, repository: Repository, environment: Environment) -> None:
        self.session: Session | None = None
        self._task = task
        self._repository = repository
        self._environment = environment
        self._observations: deque[Observation] = deque()
        self._confirmed_observation: Observation | None = None
        """The newest observation for which the leader has confirmed its leadership."""
        self._ahead_listing = 0, 0.0
        """Like Session.listed, for a history that was ahead of the leader's log when the writer tried to open it."""
        self._tail: LogTail | None = None
        self._stamper = Stamper(0)
        self._batch = _Batch()
        self._revision, self._key_count = 0, 0
        self._witness = ""
        self._checkpoints: tuple[Checkpoint, ...] = ()
        """The checkpoints for the next file. Every file repeats the newest checkpoints, so deleting a heartbeat loses
        none."""
        self._resume_index = 0
        """The index at which the session began. Earlier states are not recorded, because a repair may have changed
        them since their entries were archived."""
        self._file_age_ms = 0
        """The age of the last file that this writer stored."""
        self._has_unused_id = False
        """Whether this writer has given the store a new ID, and has not yet stored a file under that ID."""

    @property
    def restorable(self) -> int:
        """The index at which the archive ends, if that position can be restored."""
        session = self.session
        return session.written if session is not None and session.is_intact else NOT_RESTORABLE

    @property
    def is_idle(self) -> bool:
        return not self._observations and not self._batch.entries

    def observe(self, observation: Observation) -> None:
        observations = self._observations
        if observations and observations[-1].last == observation.last:
            # An observation without new entries is queued only if it reports a clock jump.
            if observation.clock_jumped:
                observations.append(observation)
            else:
                observations[-1] = observations[-1]._replace(
                    stored=observation.stored, checkpoints=observation.checkpoints
                )
        else:
            observations.append(observation)
        if len(observations) > WAITING_MAX:
            self._observations = deque(
                _merge_observations(observations.popleft(), observations.popleft())
                for _ in range(len(observations) // 2)
            )
            self._observations += observations
        if observation.confirmed is not None:
            self._confirmed_observation = observation
        if self.session is not None:
            self.session.stored = observation.stored

    def write(self, *, is_final: bool = False) -> bool:
        """Stores one file if one is due, and returns whether it should be called again immediately.

        Raises StoreFailed, OSError and KeyRequired. After an error, nothing is lost and the call can be repeated."""
        session = self.session
        if (
            session is not None
            and self._observations
            and (session.has_conflict or self._is_foreign_entry(*session.listed))
        ):
            self._start(Choice(parent=Parent(session.history_id, "divergence", session.age_ms())))
        if self.session is None and not (self._observations and self._open()):
            return False
        assert self.session is not None
        if is_final and self._has_unused_id and not self._repository.history(self.session.history_id).files:
            # The next leader may have chosen another ID already, and the store would then look like two stores. No base
            # snapshot will follow, so the entries could not be restored anyway.
            return False
        try:
            self._read()
        except LogGap as gap:
            if not self._batch.entries:
                self._resume_at_database(replace(self.session))
                self._environment.log(
                    "warn", "the archive has a gap; taking a new base snapshot", error=str(gap)
                )
                return True
        if self._batch.entries:
            self._write_segment(self.session)
            return True
        self._write_heartbeat(self.session, is_final)
        return False

    def close(self) -> None:
        if self._tail is not None:
            self._tail.close()

    def _is_foreign_entry(self, index: int, listed_at: float) -> bool:
        """Returns whether the entry at `index`, which the archive contained at `listed_at`, is proven not to come from
        this cluster."""
        observation = self._confirmed_observation
        if observation is None or observation.confirmed is None:
            return False
        confirmed_at, _ = observation.confirmed
        return confirmed_at > listed_at and observation.last < index

    def _open(self) -> bool:
        """Starts the first session. Returns False if that has to wait for another observation."""
        task, newest = self._task, self._observations[-1]
        # A leader can apply an entry before its own disk has it, and the comparison needs the log.
        if read_log(task.log, newest.stored, newest.last, newest.term) is None:
            return False
        ahead_index, listed_at = self._ahead_listing
        if ahead_index > newest.last and not self._is_foreign_entry(ahead_index, listed_at):
            return False
        choice = lineage.choose(
            self._repository,
            task.log,
            applied=newest.last,
            data_ids=task.data_ids,
            cluster_id=task.cluster_id,
            restored_from=task.restored_from,
        )
        if choice.ahead and not self._is_foreign_entry(ahead_index, listed_at):
            self._ahead_listing = choice.ahead, self._environment.now()
            return False
        self._start(choice)
        return True

    def _start(self, choice: Choice) -> None:
        """Starts a session that appends to an existing history, or that writes a new history."""
        continued_entry, parent = choice.continued, choice.parent
        task, environment, newest = self._task, self._environment, self._observations[-1]
        identity = Identity(
            task.name, task.data_ids, int(environment.wall_s() * 1000), task.retention_s, parent
        )
        history_id, age_zero_at = environment.new_id(), environment.now()
        if continued_entry is not None:
            identity = replace(
                continued_entry.identity, name=task.name, data_ids=task.data_ids, retention_s=task.retention_s
            )
            history_id, age_zero_at = (
                continued_entry.id,
                age_zero_at - (continued_entry.history.age_ms + 1) / 1000,
            )
            if not _is_unchanged(continued_entry.header.checkpoints, newest.checkpoints):
                identity = replace(identity, min_base_age_ms=continued_entry.history.age_ms + 1)
        identity = replace(identity, store_ids=tuple(dict.fromkeys([*choice.store_ids, history_id])))
        self._has_unused_id = not choice.store_ids
        session = Session(
            history_id,
            identity,
            age_ms=lambda: round((environment.now() - age_zero_at) * 1000),
            written=newest.stored,
            stored=newest.stored,
        )
        if continued_entry is None:
            self._resume_at_database(session)
            if choice.store_ids:
                environment.log(
                    "info",
                    "continuing the archive history in a new directory",
                    history=identity.store_ids[0],
                    directory=history_id,
                )
                return
            parent_fields = {} if parent is None else {"parent": parent.id, "reason": parent.reason}
            level = "warn" if parent is not None and parent.reason != "restore" else "info"
            environment.log(level, "started a new archive history", history=history_id, **parent_fields)
            return
        history = continued_entry.history
        end = history.without({base.name for base in history.bases}).files[-1]
        self._revision, session.written = end.revision, end.last
        self._resume(
            session, Stamper(end.time_ms, is_uncertain=isinstance(end, Heartbeat) and end.is_uncertain)
        )
        self._witness = choice.witness
        environment.log("info", "continuing the archive history", history=continued_entry.store_id)

    def _resume_at_database(self, session: Session) -> None:
        """Starts the session at the state of the database file, from which the next base snapshot will be taken."""
        newest = self._observations[-1]
        session.written, session.is_intact = newest.stored, False
        self._resume(session, Stamper(newest.time_ms))
        self._witness = ""
        for count in range(1, min(WITNESS_ENTRIES, newest.stored) + 1):
            with suppress(LogGap):
                entries = read_log(self._task.log, newest.stored - count, newest.last, newest.term) or []
                self._witness = witness(entries[:count])
            if self._witness:
                break

    def _resume(self, session: Session, stamper: Stamper) -> None:
        tail = LogTail(self._task.log, session.written)
        self.close()
        self._tail, self._stamper, self._batch, self._file_age_ms = tail, stamper, _Batch(), 0
        self._checkpoints, self._resume_index = (), session.written
        self.session = session

    def _read(self) -> None:
        """Moves observed entries from the log to the batch, until it is full. Raises LogGap."""
        assert self._tail is not None
        batch = self._batch
        while self._observations and batch.size < SEGMENT_BYTES:
            observation = self._observations[0]
            entries = self._tail.take(observation.last, observation.term)
            if entries is None:
                return  # The leader's own disk will have the entry in a moment.
            self._observations.popleft()
            batch.entries += self._stamper.stamp(entries, observation)
            batch.size += sum(len(entry.data) for entry in entries)
            self._witness = witness(entries) or self._witness
            new_checkpoints = (
                checkpoint for checkpoint in observation.checkpoints if checkpoint.last > self._resume_index
            )
            self._checkpoints = thinned([*self._checkpoints, *new_checkpoints])
            if observation.revision and observation.last == self._tail.last:
                self._revision, self._key_count = observation.revision, observation.key_count

    def _write_segment(self, session: Session) -> None:
        entries = self._batch.entries
        times = [stamped.time_ms for stamped in entries]
        segment = Segment(
            first=entries[0].entry.index,
            last=entries[-1].entry.index,
            revision=self._revision,
            time_ms=times[-1],
            age_ms=session.age_ms(),
            earliest_ms=min(times),
            latest_ms=max(times),
        )
        self._store(session, segment, entries[-1].entry.term, self._key_count, entries)
        self._batch = _Batch()
        self._file_age_ms = segment.age_ms
        session.written = segment.last

    def _write_heartbeat(self, session: Session, is_final: bool) -> None:
        """Writes a heartbeat if one is due and the leader has confirmed that its log ends where the archive does."""
        observation = self._confirmed_observation
        if (
            self._observations
            or observation is None
            or observation.confirmed is None
            or observation.last != session.written
        ):
            return
        confirmed_at, time_ms = observation.confirmed
        age_ms = session.age_ms() - round((self._environment.now() - confirmed_at) * 1000)
        follows_base = self._file_age_ms <= session.base_age_ms < age_ms
        if age_ms > self._file_age_ms and (
            is_final or follows_base or age_ms - self._file_age_ms >= HEARTBEAT_MS
        ):
            heartbeat = Heartbeat(
                last=observation.last,
                revision=observation.revision,
                time_ms=time_ms,
                age_ms=age_ms,
                is_uncertain=self._stamper.is_uncertain,
            )
            self._store(session, heartbeat, observation.term, observation.key_count, ())
            self._file_age_ms = age_ms

    def _store(
        self, session: Session, file: File, term: int, key_count: int, entries: Sequence[Stamped]
    ) -> None:
        header = Header(session.identity, term, key_count, self._witness, checkpoints=self._checkpoints)
        self._repository.write(session.history_id, file, header, encode_blocks(entries))
        self._checkpoints = thinned(self._checkpoints, 1)
        self._has_unused_id = False


def _is_unchanged(recorded: Sequence[Checkpoint], current: Sequence[Checkpoint]) -> bool:
    """Returns whether the leader's state is consistent with the last checkpoints in the archive.

    A repair can change a stopped member's state outside the log. If it discards history, the compaction revision
    changes. An ordinary compaction that has not been archived yet has the same effect, but that false alarm only causes
    an additional base snapshot."""
    if not recorded or not current or recorded[-1].compact_revision != current[-1].compact_revision:
        return False
    return not any(
        ours.last == archived.last and ours.difference(archived) for ours in current for archived in recorded
    )


def _merge_observations(first: Observation, second: Observation) -> Observation:
    return second._replace(after_ms=first.after_ms, clock_jumped=first.clock_jumped or second.clock_jumped)
