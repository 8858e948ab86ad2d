"""Copies etcd's log to a kvstore member until etcd has stopped. The member then takes etcd's place.

    etcd ─► its write-ahead log ─► translate (replay_etcd.py) ─► driver ─► kvstore's log and state

The member receives the entries as a follower receives them from its leader: with their index, their term, and
a commit index. The commit index is kept below the last entry in etcd's database, so that the copy can be
compared with the database whenever etcd stops (verify_etcd). At that point, some entries may not be known to
be committed. The next election decides whether they are kept: the members vote for the most up-to-date log,
as etcd's members would have.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from typing import NoReturn

from kvstore import log
from kvstore.backup import take_over
from kvstore.backup.rehearsal import Rehearsal
from kvstore.backup.replay_etcd import translate, translate_change
from kvstore.backup.take_over import Phase, TakeoverRecord
from kvstore.backup.verify_etcd import state, tail
from kvstore.etcd_db import wal
from kvstore.etcd_db.member_dir import EtcdFiles, EtcdIsRunning
from kvstore.etcd_db.membership import DEFAULT_MAX_LEARNERS, Membership
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Database
from kvstore.member.replication.driver import Driver
from kvstore.member.server.fatal import MemberFailed, RestartRequested
from kvstore.member.server.process.systemd import extend_start_timeout
from kvstore.member.state.machine import StateMachine
from kvstore.pb.etcdlog_pb2 import Entry, HardState, Metadata, SnapshotMark
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.shared.scheduler import STEP_ITEMS
from raft import AppendEntries, EntryKind, Heartbeat, RawNode, membership
from raft import Entry as RaftEntry

ETCD = 1
"""The member ID that represents etcd as the leader that sends the entries. No real member has this ID."""
POLL_EVERY_S = 0.02
REPORT_EVERY_S = 5.0
UNAPPLIED_MAX = 5_000
"""Copying pauses while more than this many entries wait to be applied, which bounds the memory."""


class EtcdFollower:
    """Runs the phases FOLLOWING and ELECTING of a takeover."""

    def __init__(
        self,
        files: EtcdFiles,
        record: TakeoverRecord,
        folder: str,
        lease_ttl_min_s: int,
        *,
        alone: bool,
        advice: str,
        max_learners: int = DEFAULT_MAX_LEARNERS,
        rehearsal: Rehearsal | None = None,
    ) -> None:
        """`folder` is kvstore's data directory. `alone` means that this is the only member of the new cluster
        (--force-new-cluster). `advice` tells the operator how to save a snapshot. If `rehearsal` is given, it stops the
        takeover once the copy has caught up with etcd."""
        self._files = files
        self._record = record
        self._folder = folder
        self._lease_ttl_min_s = lease_ttl_min_s
        self._max_learners = max_learners
        self._alone = alone
        self._advice = advice
        self._rehearsal = rehearsal
        self._lock = -1  # a lock on etcd's database, which keeps etcd from restarting while this process runs
        self._hard_state = HardState()  # the last hard state that etcd wrote
        self._commit_max = 0  # the last entry that the copy may apply
        self._memberships: list[tuple[int, Membership]] = []  # (log index, membership from there on)
        self._is_reading_replaced_entries = False  # true within entries that a later leader has overwritten
        self._reported_at = time.monotonic()
        self._has_caught_up = False

    async def follow(self, driver: Driver) -> None:
        """Returns once the phase is ELECTING: etcd has stopped, and this member has copied etcd's entire log. Raises
        MemberFailed, DryRunFinished and RestartRequested."""
        if self._record.phase is Phase.ELECTING:
            if _has_joined_election(driver.node, self._record):
                self.settle()
                raise RestartRequested
            # The return to FOLLOWING must be durable before any entry is copied. Otherwise, after a crash,
            # the entries and terms copied from etcd would look as if this member had joined an election.
            self._advance(Phase.FOLLOWING)
        try:
            await self._follow_until_stopped(driver)
            await self._verify(driver)
        except wal.BadLog as error:
            self._give_up(driver, error)
        except BadDatabase as error:
            raise MemberFailed(f"{self._files.database} cannot be read: {error}") from None
        if self._rehearsal is not None:
            raise self._rehearsal.report_stopped(driver.machine)
        await self._begin_electing(driver)

    def settle(self) -> None:
        """Completes the takeover by moving from ELECTING to SERVING."""
        self._advance(Phase.SERVING, own_term=self._record.own_term)

    def _advance(self, phase: Phase, *, own_term: int = 0) -> None:
        self._record = take_over.advance(self._folder, self._record, phase, own_term=own_term)

    async def _follow_until_stopped(self, driver: Driver) -> None:
        driver.wake()
        await _wait_until_applied(driver)
        self._memberships = [(driver.node.commit, _membership_of(driver))]
        reader = wal.LogReader(self._files.wal_dir, driver.node.commit)
        while True:
            has_stopped, began = self._has_stopped(), time.monotonic()
            await self._copy(reader, driver, is_growing=not has_stopped)
            if has_stopped:
                return
            if self._rehearsal is not None and self._has_caught_up:
                behind_s = POLL_EVERY_S + time.monotonic() - began
                raise await self._rehearsal.report(driver.machine, behind_s)
            self._report_progress(driver, is_caught_up=True)
            await asyncio.sleep(POLL_EVERY_S)

    async def _verify(self, driver: Driver) -> None:
        """Compares the copy with the database of the stopped etcd, and checks the entries that the database lacks.
        Raises BadDatabase, BadLog, MemberFailed and RestartRequested."""
        node, machine, began = driver.node, driver.machine, time.monotonic()
        index, term = self._files.database_position()
        if node.commit > index:
            self._copy_again(f"the copy has applied entry {node.commit}, and etcd's database only {index}")
        if node.commit < index and (index > node.last_index or term not in (0, node.log.term(index))):
            raise wal.MissingEntries("etcd's database is ahead of its log")
        with Database(self._files.database) as database:
            difference = await self._compare(driver, database, index)
        if difference and not take_over.is_unchanged(self._files, self._record):
            self._copy_again(difference)
        if difference:
            self._advance(Phase.ABSENT)
            raise MemberFailed(
                f"a new copy of {self._files.database} differs from that database: {difference}. etcd's files are "
                "unchanged: start etcd again, and migrate with `kvctl migrate --from URL`"
            )
        later_entries = map(node.log.entry, range(node.commit + 1, node.last_index + 1))
        if reason := tail.first_uncertain_entry(machine, later_entries):
            raise MemberFailed(
                f"{reason}. etcd's files are unchanged: {tail.REMEDY}, and start kvstore again. If a quorum of the "
                "members already runs kvstore, replace this member instead"
            )
        log.info(
            "the copy equals etcd's database",
            revision=machine.revision,
            entry=index,
            later_entries_not_compared=node.last_index - index,
            took=f"{time.monotonic() - began:.2f}s",
        )

    async def _compare(self, driver: Driver, database: Database, index: int) -> str:
        """Applies the entries up to `index`, the last one in etcd's database, and compares the copy with that
        database. Returns a description of the first difference, or "" if there is none.

        etcd 3.5.0 to 3.5.2 can store the index of an entry without its effect, so a new copy would lack an acknowledged
        write. A database that equals the state before its last entry is therefore accepted too, and that entry is
        replayed like those that exist only in the log."""
        node, machine = driver.node, driver.machine
        await self._commit(driver, index - 1)
        if node.commit < index and (
            state.summary_difference(machine, database)
            or tail.first_uncertain_entry(machine, [node.log.entry(index)])
        ):
            await self._commit(driver, index)
        if difference := state.difference(
            machine, database, lambda done: self._report_comparison(done, machine)
        ):
            return difference
        if node.commit < index:
            await self._commit(driver, index)
            if effect := state.summary_difference(machine, database):
                log.warn(
                    "etcd's database lacks the effect of its last entry, as can happen when etcd 3.5.0 to 3.5.2 is "
                    "killed; the entry was replayed, and not compared",
                    entry=index,
                    effect=effect,
                )
        return ""

    async def _commit(self, driver: Driver, index: int) -> None:
        """Applies the entries up to `index`, which must be committed in etcd."""
        node = driver.node
        driver.received([Heartbeat(ETCD, driver.member_id, node.term, max(index, node.commit))])
        await _wait_until_applied(driver)

    def _copy_again(self, reason: str) -> NoReturn:
        """Moves from FOLLOWING to ABSENT, and restarts so that the database of the stopped etcd is copied."""
        log.warn("copying etcd's database again", reason=reason)
        self._advance(Phase.ABSENT)
        raise RestartRequested from None

    def _give_up(self, driver: Driver, problem: wal.BadLog) -> NoReturn:
        """Moves from FOLLOWING to ABSENT, because etcd's log cannot be appended to the copy. Starts over only if etcd's
        database is newer than the copy, so that an unreadable log does not cause an endless loop."""
        reason = f"cannot continue with etcd's log: {problem}"
        has_stopped = self._has_stopped()
        if has_stopped and self._database_index() > driver.node.commit:
            self._copy_again(str(problem))
        self._advance(Phase.ABSENT)
        if not has_stopped:
            raise MemberFailed(f"{reason}. A newer snapshot is needed", advice=self._advice) from None
        raise MemberFailed(
            f"{reason}. etcd's files are unchanged: start etcd, let it catch up with its cluster, stop it, and start "
            "kvstore again"
        ) from None

    async def _begin_electing(self, driver: Driver) -> None:
        """Moves from FOLLOWING to ELECTING."""
        node, member_id = driver.node, driver.member_id
        self._commit_max = node.last_index + 1
        self._send([], driver)
        # The member needs a term in which it has not voted yet, because etcd may have voted under the same member ID in
        # the last term.
        driver.received([Heartbeat(ETCD, member_id, node.term + 1, node.commit)])
        while driver.persisted_to < driver.submitted_to:  # noqa: ASYNC110  the takeover record needs a durable log
            await asyncio.sleep(0.001)
        last, cluster_id = node.last_index, int(self._record.cluster_id, 16)
        self._record = take_over.new_record(self._files, cluster_id, last, node.log.last_term, follows=True)
        self._advance(Phase.ELECTING, own_term=node.term)
        if self._alone:
            conf = membership.encode(membership.initial((member_id,)))
            self._hard_state.commit = last + 1
            self._send([RaftEntry(last + 1, node.term, conf, EntryKind.CONFIG)], driver)
        await _wait_until_applied(driver)
        driver.report_process_ended(ETCD)
        log.info("took over the data of etcd", revision=driver.machine.revision, entry=last)

    def _database_index(self) -> int:
        """Returns the index of the last entry in etcd's database, or 0 if the database cannot be read right now."""
        with contextlib.suppress(BadDatabase, OSError):
            return self._files.database_position()[0]
        return 0

    def _has_stopped(self) -> bool:
        """Returns whether etcd has stopped. If so, its database stays locked, so that it cannot restart."""
        if self._lock < 0:
            try:
                self._lock = self._files.lock()
            except EtcdIsRunning:
                return False
        return True

    async def _copy(self, reader: wal.LogReader, driver: Driver, *, is_growing: bool) -> None:
        """Passes the new entries of etcd's log to the driver, and waits until the copy has applied the
        committed entries up to `_commit_max`."""
        self._commit_max = self._database_index() - 1
        for entries in self._batches(reader, driver, is_growing=is_growing):
            self._append_translated(entries, driver)
            await asyncio.sleep(0)
            while driver.unapplied > UNAPPLIED_MAX:  # noqa: ASYNC110  the driver is applying entries
                await asyncio.sleep(0.001)
            self._report_progress(driver, is_caught_up=False)
        self._send([], driver)  # etcd's commit index may have advanced in the meantime
        await _wait_until_applied(driver)

    def _batches(self, reader: wal.LogReader, driver: Driver, *, is_growing: bool) -> Iterator[list[Entry]]:
        """Yields consecutive entries after the member's commit index. The caller has to pass each batch on before it
        asks for the next. Raises BadLog."""
        node, batch = driver.node, list[Entry]()
        for record in reader.records(is_growing=is_growing):
            if record.type == wal.STATE:
                self._hard_state = HardState.FromString(record.data)
            elif record.type == wal.METADATA:
                ids = Metadata.FromString(record.data)
                if (ids.node_id, f"{ids.cluster_id:x}") != (driver.member_id, self._record.cluster_id):
                    raise wal.BadLog(f"{self._files.wal_dir} now belongs to another member, {ids.node_id:x}")
            elif record.type == wal.ENTRY:
                entry = Entry.FromString(record.data)
                if entry.index <= node.commit:
                    # If an entry was replaced, all entries after it were replaced too.
                    self._is_reading_replaced_entries = node.log.term(entry.index) not in (None, entry.term)
                if entry.index <= node.commit or not self._is_reading_replaced_entries:
                    wal.add(batch, entry, node.commit)
            if batch and (len(batch) >= STEP_ITEMS or record.type == wal.SNAPSHOT):
                yield batch
                batch = []
            if record.type == wal.SNAPSHOT:
                snapshot_record = SnapshotMark.FromString(record.data)
                if (
                    snapshot_record.index > node.commit
                    and node.log.term(snapshot_record.index) != snapshot_record.term
                ):
                    raise wal.MissingEntries(
                        f"etcd received a snapshot in place of entries up to {snapshot_record.index}"
                    )
                self._is_reading_replaced_entries &= snapshot_record.index < node.commit
        if batch:
            yield batch

    def _append_translated(self, entries: list[Entry], driver: Driver) -> None:
        """Translates the entries and appends them to the member's log, where they may replace uncommitted entries."""
        memberships, batch = self._memberships, list[RaftEntry]()
        while memberships[-1][0] >= entries[0].index:
            memberships.pop()
        for entry in entries:
            if entry.type == wal.CONF_CHANGE:
                translated, new_membership = translate_change(entry, memberships[-1][1], self._max_learners)
                memberships.append((entry.index, new_membership))
            else:
                translated = translate(entry, self._lease_ttl_min_s)
            batch.append(translated)
            # Raft assumes that entries with the same index and term are equal, but `etcd --force-new-cluster` rewrites
            # them.
            raft_log = driver.node.log
            if entry.index > raft_log.stored and raft_log.term(entry.index) == entry.term:
                if raft_log.entry(entry.index).data != translated.data:
                    raise wal.BadLog(f"etcd has rewritten entry {entry.index}")
        self._send(batch, driver)

    def _send(self, batch: list[RaftEntry], driver: Driver) -> None:
        """Sends the entries and the commit index to the member, as an AppendEntries from etcd. Raises BadLog."""
        node, last = driver.node, driver.node.last_index
        previous_index = batch[0].index - 1 if batch else last
        previous_term = node.log.term(previous_index)
        if previous_term is None:
            raise wal.BadLog(f"{self._files.wal_dir}: entries {last + 1} to {previous_index} are missing")
        current_term = max(self._hard_state.term, batch[-1].term if batch else 0, node.term)
        commit = max(0, min(self._hard_state.commit, self._commit_max))
        driver.received(
            [
                AppendEntries(
                    ETCD, driver.member_id, current_term, previous_index, previous_term, batch, commit
                )
            ]
        )

    def _report_progress(self, driver: Driver, *, is_caught_up: bool) -> None:
        """Logs once that the copy has caught up. Every REPORT_EVERY_S, also trims the member's log, extends the service
        manager's start timeout, and logs the progress of a copy that is still behind."""
        now = time.monotonic()
        if is_caught_up and not self._has_caught_up and self._lock < 0:
            self._has_caught_up = True
            log.info(
                "caught up with etcd, which is still running: stop etcd, and this member takes its place",
                revision=driver.machine.revision,
                entry=driver.node.last_index,
            )
        if now < self._reported_at + REPORT_EVERY_S:
            return
        self._reported_at = now
        driver.trimmer.trim()
        extend_start_timeout(10 * REPORT_EVERY_S)
        if not is_caught_up:
            log.info("copying etcd's log", entry=driver.node.last_index)

    def _report_comparison(self, revision: int, machine: StateMachine) -> None:
        if (now := time.monotonic()) >= self._reported_at + REPORT_EVERY_S:
            self._reported_at = now
            extend_start_timeout(10 * REPORT_EVERY_S)
            log.info(
                "comparing the copy with etcd's database", revision=revision, last_revision=machine.revision
            )


def _has_joined_election(node: RawNode, record: TakeoverRecord) -> bool:
    """Returns whether the member's Raft state has changed since it began ELECTING: whether it has voted, seen a later
    term or received an entry. Because of pre-vote, none of this happens until another member contacts this member."""
    if (node.term, node.vote) > (record.own_term, 0):
        return True
    return (node.last_index, node.log.last_term) != (record.last_index, record.last_term)


async def _wait_until_applied(driver: Driver) -> None:
    """Returns when all committed entries are applied."""
    while driver.machine.applied_index < driver.node.commit:  # noqa: ASYNC110
        await asyncio.sleep(0.001)


def _membership_of(driver: Driver) -> Membership:
    """Returns the membership as of the commit index. All committed entries must already be applied."""
    machine, members = driver.machine, dict[int, Member]()
    for member_id, record in machine.cluster.members.items():
        members[member_id] = Member(ID=member_id, peerURLs=record.member.peerURLs)
    learners = driver.node.log.conf_at(driver.node.commit).learners
    return Membership(members, frozenset(learners), frozenset(machine.cluster.removed))
