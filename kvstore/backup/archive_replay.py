"""Applies archived log entries to a base snapshot, with the members' own state machine, and compares the result with
what the leader recorded."""

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final

from kvstore.backup.new_directory import syncing
from kvstore.member.archive import checkpoints
from kvstore.member.archive.checkpoints import Checkpoint
from kvstore.member.archive.entries import Stamped, with_commands
from kvstore.member.archive.format import Corrupt, Header
from kvstore.member.archive.layout import Base, File, History
from kvstore.member.archive.repository import BadFile, Repository
from kvstore.member.commands import Kind, decode_commands
from kvstore.member.replication.driver import apply_config
from kvstore.member.state.apply.applier import Outcome
from kvstore.member.state.encoding.checksums import SUMS_KEY, decode_sums
from kvstore.member.state.encoding.records import BODIES, META
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.backend import DATABASE, BackendOptions, Committed, SyncBackend
from kvstore.member.state.storage.process import CORRUPTION_ERRORS, open_environment, open_tables
from kvstore.member.state.storage.verification import check_database
from kvstore.pb.internal_pb2 import LeaseExpire
from kvstore.shared import disk_sync
from raft import Entry, EntryKind

FLUSH_BYTES: Final = 8 << 20
"""Applied entries are written to the database after this many bytes, which bounds the memory of a restore."""
THREADS: Final = 4
"""The threads that decompress a base snapshot. Four keep up with the thread that reads, hashes and writes it."""


class Diverged(Exception):
    """The replay did not reproduce the leader's state. The message says where and how."""


class LeaderCheckpoints:
    """The checkpoints and revisions that the leader recorded in the files of a history, by log index."""

    def __init__(self) -> None:
        self._checkpoints: dict[int, set[Checkpoint]] = {}
        self._revision_at_most: dict[int, int] = {}
        self._revision_at_least: dict[int, int] = {}

    def add(self, file: File, header: Header | None) -> None:
        """Adds the checkpoints and the revision of a segment or heartbeat file. `header` is None for format
        1."""
        for checkpoint in () if header is None else header.checkpoints:
            self._checkpoints.setdefault(checkpoint.last, set()).add(checkpoint)
        # Earlier releases wrote no checkpoints, only the revision in the file's name. That revision may
        # include a part of the next entry, so it is an upper bound for the last entry and a lower bound for
        # the next one. A leader that was catching up wrote too high a revision in format 1, and too low a
        # revision in format 2 (with key_count 0). In those cases, only one of the two bounds holds.
        if header is None or header.key_count:
            self._revision_at_most[file.last] = file.revision
        if header is not None:
            self._revision_at_least[file.last + 1] = file.revision

    def has_checksum(self, index: int) -> bool:
        return any(checkpoint.checksum for checkpoint in self._checkpoints.get(index, ()))

    def check(self, machine: StateMachine) -> None:
        """Raises Diverged if the machine's state contradicts what the leader recorded at this index. If a
        checksum was recorded, the caller must flush the machine first."""
        index, revision = machine.applied_index, machine.revision
        differences = []
        for recorded in sorted(self._checkpoints.get(index, ())):
            replayed = checkpoints.stored(machine) if recorded.checksum else checkpoints.applied(machine)
            differences.append(replayed.difference(recorded))
        lowest, highest = (
            bounds.get(index, revision) for bounds in (self._revision_at_least, self._revision_at_most)
        )
        if not lowest <= revision <= highest:
            differences.append(
                f"the revision is {revision} instead of {lowest if revision < lowest else highest}"
            )
        for difference in filter(None, differences):
            raise Diverged(f"after entry {index}, {difference}")


class Replay:
    """A state machine that starts at a base snapshot and stops at a log index or at the end of a revision."""

    def __init__(self, repository: Repository, history: History, base: Base, directory: str) -> None:
        """Downloads the base snapshot into `directory` and checks it. Raises BadFile and FromNewerMember."""
        database = os.path.join(directory, DATABASE)
        with open(database, "wb") as file, syncing(lambda: disk_sync.fdatasync(file.fileno())):
            file.writelines(repository.blocks(history, base, _map_in_threads))
        try:
            with closing(open_environment(database, sync=False)) as env:
                tables = open_tables(env, create=True, is_whole=True)
                # Format 2 needs no check: the archiver checked every record before the upload, and the
                # SHA-256 shows that the bytes have not changed since.
                if history.is_format_1 or not _has_all_sums(env, tables):
                    check_database(env, tables)
        except CORRUPTION_ERRORS as error:
            raise BadFile(history.id, base, Corrupt(str(error))) from None
        self._directory = directory
        self.machine = self._open()
        if self.machine.applied_index != base.last:
            self.machine.abandon()
            raise BadFile(
                history.id, base, Corrupt(f"it holds the state at entry {self.machine.applied_index}")
            )
        self.recorded = LeaderCheckpoints()
        self.verified = base.last
        """The last index at which the state is known to equal the leader's."""
        self._unflushed: list[Entry] = []
        self._unflushed_bytes = 0
        self.time_ms = base.time_ms
        """The timestamp of the last applied entry."""
        self.has_stopped = False
        """Whether the next command would exceed the requested revision."""
        self.is_partial = False
        """Whether only some commands of the last entry were applied."""

    def _open(self) -> StateMachine:
        return StateMachine(self._directory, backend="sync", sync=False, opener=_open_checked)

    def apply(self, entries: Iterable[Stamped], last: int, revision: int | None) -> None:
        """Applies the entries up to index `last`, but no command that would exceed `revision`. Raises Diverged."""
        for entry, time_ms, _ in entries:
            if entry.index > last:
                return
            if entry.index <= self.machine.applied_index:
                continue
            self._apply(entry)
            if revision is not None and self.machine.revision > revision:
                self._stop_within(entry, revision)
                self.time_ms = time_ms if self.is_partial else self.time_ms
                return
            self.time_ms = time_ms or self.time_ms
            self._unflushed.append(entry)
            self._unflushed_bytes += len(entry.data)
            machine, has_checksum = self.machine, self.recorded.has_checksum(entry.index)
            if has_checksum or self._is_compacting() or self._unflushed_bytes > FLUSH_BYTES:
                self._flush()
            self.recorded.check(machine)
            if has_checksum:
                self.verified = entry.index

    def _is_compacting(self) -> bool:
        return self.machine.compactor.removed_revision < self.machine.compact_revision

    def _flush(self) -> None:
        """Stores the applied entries and frees what they compacted, so the file grows no larger than the leader's."""
        self.machine.flush()
        while self._is_compacting():
            self.machine.turn()
            self.machine.flush()
        self._unflushed, self._unflushed_bytes = [], 0

    def _apply(self, entry: Entry) -> list[Outcome]:
        if entry.kind == EntryKind.CONFIG:
            apply_config(self.machine, entry)
            return []
        outcomes = None
        while self.machine.applied_index < entry.index:
            outcomes = self.machine.apply(entry.index, entry.term, entry.data)
        return outcomes or []

    def _stop_within(self, entry: Entry, revision: int) -> None:
        """Undoes an entry that advanced the store past `revision`, and reapplies only its commands up to `revision`."""
        commands = _one_revision_each(decode_commands(entry.data))
        self._roll_back()
        # A trial run shows which command first exceeds the revision. A write's outcome starts with its revision.
        outcomes = self._apply(with_commands(entry, commands))
        count = [isinstance(outcome, tuple) and outcome[0] > revision for outcome in outcomes].index(True)
        self._roll_back()
        if count:
            self._apply(with_commands(entry, commands[:count]))
        self.has_stopped, self.is_partial = True, count > 0

    def _roll_back(self) -> None:
        """Returns the state machine to the state before the last entry, by reapplying the unflushed entries."""
        self.machine.abandon()
        self.machine = self._open()
        for entry in self._unflushed:
            self._apply(entry)


def _map_in_threads(function: Callable[[bytes], bytes], blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Like Executor.map(), but reads only a few blocks ahead, which bounds the memory."""
    with ThreadPoolExecutor(THREADS) as pool:
        pending: deque[Future[bytes]] = deque()
        for block in blocks:
            pending.append(pool.submit(function, block))
            if len(pending) > 2 * THREADS:
                yield pending.popleft().result()
        for future in pending:
            yield future.result()


def _has_all_sums(env: Any, tables: list[Any]) -> bool:
    """Returns False for the database of a release before data format 2, which check_database() upgrades."""
    with env.begin() as txn:
        encoded_sums = txn.get(SUMS_KEY, db=tables[META])
    return encoded_sums is not None and len(decode_sums(encoded_sums)[0]) > BODIES


def _open_checked(
    directory: str, options: BackendOptions, *, committed: Committed, **_: object
) -> SyncBackend:
    """Opens a database that has been checked already."""
    return SyncBackend(os.path.join(directory, DATABASE), options, committed, is_whole=True)


def _one_revision_each(commands: Sequence[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    """Returns the same commands, with a separate command for each lease that expires."""
    result: list[tuple[int, bytes]] = []
    for kind, payload in commands:
        if kind != Kind.LEASE_EXPIRE:
            result.append((kind, payload))
            continue
        request = LeaseExpire.FromString(payload)
        for i, lease_id in enumerate(request.IDs):
            single = LeaseExpire(
                term=request.term,
                IDs=[lease_id],
                sessions=request.sessions[i : i + 1],
                grant_indexes=request.grant_indexes[i : i + 1],
            )
            result.append((kind, single.SerializeToString()))
    return result
