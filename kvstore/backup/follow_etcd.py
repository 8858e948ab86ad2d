"""Copies etcd's log to a kvstore member until etcd has stopped. The member then takes etcd's place.

    etcd ─► its write-ahead log ─► translate (replay_etcd.py) ─► driver ─► kvstore's log and state

The member receives the entries as a follower receives them from its leader: with their index, their term, and etcd's
commit index. When etcd stops, some entries may not be known to be committed. The next election decides whether they are
kept: the members vote for the most up-to-date log, as etcd's members would have.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from typing import NoReturn

from kvstore import log
from kvstore.backup import take_over
from kvstore.backup.rehearsal import Rehearsal
from kvstore.backup.replay_etcd import translate, translate_change
from kvstore.backup.take_over import Phase, TakeoverRecord
from kvstore.etcd_db import schema, wal
from kvstore.etcd_db.member_dir import EtcdFiles, EtcdIsRunning
from kvstore.etcd_db.membership import DEFAULT_MAX_LEARNERS, Membership
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.reader import Database
from kvstore.member.replication.driver import Driver
from kvstore.member.server.fatal import MemberFailed, StartAnew
from kvstore.member.server.process.systemd import extend_start_timeout
from kvstore.pb.etcdlog_pb2 import Entry, HardState, Metadata, SnapshotMark
from kvstore.pb.etcdserverpb_pb2 import Member
from kvstore.shared.scheduler import STEP_ITEMS
from raft import AppendEntries, EntryKind, Heartbeat, RawNode, membership
from raft import Entry as RaftEntry

ETCD = 1
"""The member ID that represents etcd as the leader that sends the entries. No real member has this ID."""
LOOK_EVERY_S = 0.02
TELL_EVERY_S = 5.0
UNAPPLIED_MAX = 5_000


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
        self._state = HardState()  # the last hard state that etcd wrote
        self._memberships: list[tuple[int, Membership]] = []  # (log index, membership from there on)
        self._is_on_dead_branch = False
        self._told_at = time.monotonic()
        self._was_level = False

    async def follow(self, driver: Driver) -> None:
        """Returns once the phase is ELECTING: etcd has stopped, and this member has copied etcd's entire log. Raises
        MemberFailed, Rehearsed and StartAnew."""
        if self._record.phase is Phase.ELECTING:
            if _has_taken_part(driver.node, self._record):
                self.settle()
                raise StartAnew
            # This must be durable before any entry is copied: etcd's next election may reach own_term.
            self._advance(Phase.FOLLOWING)
        try:
            await self._follow_until_stopped(driver)
        except wal.BadLog as error:
            self._give_up(driver, error)
        await self._begin_electing(driver)

    def settle(self) -> None:
        """Moves from ELECTING to SERVING."""
        self._advance(Phase.SERVING, own_term=self._record.own_term)

    def _advance(self, phase: Phase, *, own_term: int = 0) -> None:
        self._record = take_over.advance(self._folder, self._record, phase, own_term=own_term)

    async def _follow_until_stopped(self, driver: Driver) -> None:
        driver.wake()
        await _applied(driver)
        self._memberships = [(driver.node.commit, _membership_of(driver))]
        reader = wal.LogReader(self._files.wal_dir, driver.node.commit)
        while True:
            has_stopped, began = self._has_stopped(), time.monotonic()
            await self._copy(reader, driver, is_growing=not has_stopped)
            if has_stopped and self._database_index() > driver.node.last_index:
                raise wal.MissingEntries("etcd's database is ahead of its log")
            if self._rehearsal is not None and (self._was_level or has_stopped):
                raise await self._rehearsal.report(driver, LOOK_EVERY_S + time.monotonic() - began)
            if has_stopped:
                return
            self._tell(driver, is_level=True)
            await asyncio.sleep(LOOK_EVERY_S)

    def _give_up(self, driver: Driver, problem: wal.BadLog) -> NoReturn:
        """Moves from FOLLOWING to ABSENT, because etcd's log cannot be appended to the copy. Starts over only if etcd's
        database is newer than the copy, so that an unreadable log does not cause an endless loop."""
        reason = f"cannot continue with etcd's log: {problem}"
        self._advance(Phase.ABSENT)
        if not self._has_stopped():
            raise MemberFailed(f"{reason}. A newer snapshot is needed", advice=self._advice) from None
        if self._database_index() > driver.node.commit:
            log.warn("copying etcd's database again", reason=str(problem))
            raise StartAnew from None
        raise MemberFailed(
            f"{reason}. etcd's files are unchanged: start etcd, let it catch up with its cluster, stop it, and start "
            "kvstore again"
        ) from None

    async def _begin_electing(self, driver: Driver) -> None:
        """Moves from FOLLOWING to ELECTING."""
        node, own = driver.node, driver.member_id
        # The member needs a term in which it has not voted yet, because etcd may have voted under the same member ID in
        # the last term.
        driver.received([Heartbeat(ETCD, own, node.term + 1, node.commit)])
        while driver.persisted_to < driver.submitted_to:  # noqa: ASYNC110  the record describes the log on disk
            await asyncio.sleep(0.001)
        last, cluster_id = node.last_index, int(self._record.cluster_id, 16)
        self._record = take_over.new_record(self._files, cluster_id, last, node.log.last_term, follows=True)
        self._advance(Phase.ELECTING, own_term=node.term)
        if self._alone:
            conf = membership.encode(membership.initial((own,)))
            self._state.commit = last + 1
            self._send([RaftEntry(last + 1, node.term, conf, EntryKind.CONFIG)], driver)
        driver.report_process_ended(ETCD)
        log.info("took over the data of etcd", revision=driver.machine.revision, entry=last)

    def _database_index(self) -> int:
        """Returns the index of the last entry in the database of the stopped etcd. Raises MemberFailed."""
        try:
            with Database(self._files.database) as database:
                return int.from_bytes(dict(database.values(schema.META)).get(schema.CONSISTENT_INDEX, b""))
        except BadDatabase as error:
            raise MemberFailed(f"{self._files.database} cannot be read: {error}") from None

    def _has_stopped(self) -> bool:
        if self._lock < 0:
            try:
                self._lock = self._files.lock()
            except EtcdIsRunning:
                return False
        return True

    async def _copy(self, reader: wal.LogReader, driver: Driver, *, is_growing: bool) -> None:
        """Passes the new entries of etcd's log to the driver, and returns when they are applied."""
        for entries in self._batches(reader, driver, is_growing=is_growing):
            self._pass_on(entries, driver)
            await asyncio.sleep(0)
            while driver.unapplied > UNAPPLIED_MAX:  # noqa: ASYNC110  the driver is applying entries
                await asyncio.sleep(0.001)
            self._tell(driver, is_level=False)
        self._send([], driver)  # etcd's commit index may have advanced in the meantime
        await _applied(driver)

    def _batches(self, reader: wal.LogReader, driver: Driver, *, is_growing: bool) -> Iterator[list[Entry]]:
        """Yields consecutive entries after the member's commit index. The caller has to pass each batch on before it
        asks for the next. Raises BadLog."""
        node, batch = driver.node, list[Entry]()
        for record in reader.records(is_growing=is_growing):
            if record.type == wal.STATE:
                self._state = HardState.FromString(record.data)
            elif record.type == wal.METADATA:
                ids = Metadata.FromString(record.data)
                if (ids.node_id, f"{ids.cluster_id:x}") != (driver.member_id, self._record.cluster_id):
                    raise wal.BadLog(f"{self._files.wal_dir} now belongs to another member, {ids.node_id:x}")
            elif record.type == wal.ENTRY:
                entry = Entry.FromString(record.data)
                if entry.index <= node.commit:
                    # If an entry was replaced, all entries after it were replaced too.
                    self._is_on_dead_branch = node.log.term(entry.index) not in (None, entry.term)
                if entry.index <= node.commit or not self._is_on_dead_branch:
                    wal.add(batch, entry, node.commit)
            if batch and (len(batch) >= STEP_ITEMS or record.type == wal.SNAPSHOT):
                yield batch
                batch = []
            if record.type == wal.SNAPSHOT:
                mark = SnapshotMark.FromString(record.data)
                if mark.index > node.commit and node.log.term(mark.index) != mark.term:
                    raise wal.MissingEntries(
                        f"etcd received a snapshot in place of entries up to {mark.index}"
                    )
                self._is_on_dead_branch &= mark.index < node.commit
        if batch:
            yield batch

    def _pass_on(self, entries: list[Entry], driver: Driver) -> None:
        """Translates the entries and appends them to the member's log, where they may replace uncommitted entries."""
        known, batch = self._memberships, list[RaftEntry]()
        while known[-1][0] >= entries[0].index:
            known.pop()
        for entry in entries:
            if entry.type == wal.CONF_CHANGE:
                translated, after = translate_change(entry, known[-1][1], self._max_learners)
                known.append((entry.index, after))
            else:
                translated = translate(entry, self._lease_ttl_min_s)
            batch.append(translated)
            # Raft assumes that entries with the same index and term are equal, but `etcd --force-new-cluster` rewrites
            # them.
            own = driver.node.log
            if entry.index > own.stored and own.term(entry.index) == entry.term:
                if own.entry(entry.index).data != translated.data:
                    raise wal.BadLog(f"etcd has rewritten entry {entry.index}")
        self._send(batch, driver)

    def _send(self, batch: list[RaftEntry], driver: Driver) -> None:
        node, last = driver.node, driver.node.last_index
        before = batch[0].index - 1 if batch else last
        term = node.log.term(before)
        if term is None:
            raise wal.BadLog(f"{self._files.wal_dir}: entries {last + 1} to {before} are missing")
        current = max(self._state.term, batch[-1].term if batch else 0, node.term)
        message = AppendEntries(ETCD, driver.member_id, current, before, term, batch, self._state.commit)
        driver.received([message])

    def _tell(self, driver: Driver, *, is_level: bool) -> None:
        now = time.monotonic()
        if is_level and not self._was_level and self._lock < 0:
            self._was_level = True
            log.info(
                "level with etcd, which still runs: stop it, and this member takes its place",
                revision=driver.machine.revision,
                entry=driver.node.last_index,
            )
        if now < self._told_at + TELL_EVERY_S:
            return
        self._told_at = now
        driver.trimmer.trim()
        extend_start_timeout(10 * TELL_EVERY_S)
        if not is_level:
            log.info("copying etcd's log", entry=driver.node.last_index)


def _has_taken_part(node: RawNode, record: TakeoverRecord) -> bool:
    """Returns whether the member's Raft state has changed since it began ELECTING: whether it has voted, seen a later
    term or received an entry. Because of pre-vote, none of this happens until another member contacts this member."""
    if (node.term, node.vote) > (record.own_term, 0):
        return True
    return (node.last_index, node.log.last_term) != (record.last_index, record.last_term)


async def _applied(driver: Driver) -> None:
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
