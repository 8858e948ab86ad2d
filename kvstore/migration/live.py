"""Migrates from one running cluster to another, step by step:

    copy      reads source and target in key order at fixed revisions, writes the keys that differ, and deletes those
              that the source does not have
    follow    applies the later revisions of the source, each atomically
    compare   compares every key, value and lease of the target with the source, at the last revision that was followed
    cut over  if requested: verifies the source's forwarding address, compares users and roles, makes the source
              read-only (the READONLY alarm), follows its last writes, and makes the source forward its clients to
              the target (the CUTOVER alarm, which is retried until its outcome is known). docs/how-to/from-etcd.md
              says what an interruption leaves behind.

The copy only writes differences, so it can be repeated at any time: after an interruption, after the source
compacted revisions that were still needed, or after a lease expired on the target only. The target assigns
its own revisions and versions.

A target that was restored from a snapshot of the source has the source's revisions. In that case nothing is copied, and
each later revision of the source becomes a revision of the target with the same number.

The caller can exclude keys from all steps. Such keys are neither written, deleted nor compared.

No other client may write to the target during the migration.

Leases keep their id and their granted TTL (live_leases.py).
"""

import asyncio
import contextlib
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from kvstore.client.errors import ClientError, Compacted, LeaseNotFound, TooManyOperations, may_pass
from kvstore.client.results import Event, WatchBatch
from kvstore.migration.journal import Journal
from kvstore.migration.live_auth import AuthCopyResult, AuthVersion, auth_version, compare_auth, copy_auth
from kvstore.migration.live_leases import KeptLeases
from kvstore.migration.live_successor import verify_successor
from kvstore.migration.migration_stores import (
    IN_FLIGHT_REVISIONS_MAX,
    RETRY_PAUSE_S,
    Change,
    MigrationFailed,
    MigrationStore,
    Revision,
    TooLarge,
    first_in_flight,
    gathered,
    paired_keys,
    witness_key,
)
from kvstore.pb.mvccpb_pb2 import KeyValue

# The copy writes to the target whenever it has collected this many changes, or this many bytes.
FLUSH_CHANGES = 2000
FLUSH_BYTES = 8 << 20
ATTEMPTS = 3  # for the whole migration without progress, and for each write
DIFFERENCES_SHOWN = 10
CAUGHT_UP_S, CATCH_UP_ROUNDS = 0.1, 10  # limits for catching up before the source becomes read-only
STOP_POLL_S = 0.25  # how often to check for a request to stop

log = logging.getLogger(__name__)
Report = Callable[[str, int, int], object]
"""Called with the step ("copy", "follow" or "compare"), the number of keys or revisions done, and the total."""


@dataclass
class Comparison:
    """The result of comparing the target with the source. The hashes are SHA-256 of every key, value and lease, in
    order."""

    revision: int = 0
    source_keys: int = 0
    target_keys: int = 0
    source_hash: str = ""
    target_hash: str = ""
    differing: list[bytes] = field(default_factory=list)  # the first few keys that differ
    source_leases: int = 0
    missing_leases: list[int] = field(default_factory=list)

    @property
    def equal(self) -> bool:
        same = (self.source_keys, self.source_hash) == (self.target_keys, self.target_hash)
        return same and not self.missing_leases


class Migration:
    """Migrates one source to one target."""

    def __init__(
        self,
        source: MigrationStore,
        target: MigrationStore,
        leases: KeptLeases,
        journal: Journal,
        report: Report,
        skips: Callable[[bytes], bool] = lambda key: False,
    ) -> None:
        """`skips` is true for the keys to exclude. It must exclude none if revision numbers are preserved."""
        self._source = source
        self._target = target
        self._leases = leases
        self._journal = journal
        self._report = report
        self._skips = skips
        self.following = False  # whether the first copy is complete
        self.copied_keys = 0
        self.followed_revisions = 0
        self.auth = AuthCopyResult()
        self.is_auth_equal = False  # whether users, passwords and roles were compared and found equal
        self.forwards_clients = False  # whether the source now forwards its clients to the target
        self._window = IN_FLIGHT_REVISIONS_MAX  # how many revisions may be in flight

    async def run(self, stop: asyncio.Event, *, follow: bool, cutover: bool = False) -> Comparison:
        """Runs all steps. With `follow`, the migration follows the source until `stop` is set, and otherwise until the
        target has caught up. After the first copy, a cluster that does not respond is retried indefinitely. Raises
        MigrationFailed and ClientError; another run then resumes from the journal."""
        async with self._leases.copied():
            attempts = followed_before = 0
            while attempts < ATTEMPTS:
                # The last attempt made progress, so it does not count.
                if followed_before < self.followed_revisions:
                    attempts, followed_before = 0, self.followed_revisions
                attempts += 1
                try:
                    if not self._journal.copied or self._leases.is_lost:
                        await self._copy()
                    await self._follow(stop, follow=follow)
                    if self._leases.is_lost:
                        continue
                    comparison = await self._compare()
                    if cutover and comparison.equal and not self._leases.is_lost:
                        comparison.revision = await self._cut_over(stop)
                    elif not self._leases.is_lost:
                        await copy_auth(
                            self._source,
                            self._target,
                            self.auth,
                            random_passwords=not self._journal.continues,
                        )
                        if self._journal.continues and comparison.equal:  # a restored target has passwords
                            await self._verify_auth()
                    if not self._leases.is_lost or self.forwards_clients:
                        return comparison
                except TooLarge as problem:
                    if self._journal.continues:
                        raise MigrationFailed(f"{problem}, and run the same command again") from None
                    # The next run must not return to this revision, in case the key is deleted meanwhile.
                    self._journal.note(revision=0, next_key=b"", copied=False)
                    raise MigrationFailed(
                        f"{problem}, or delete the key in the source. Then run the same command again"
                    ) from None
                except Compacted:
                    # The source has compacted revisions that were not followed yet.
                    self._journal.note(revision=0, next_key=b"", copied=False)
                except ClientError as error:
                    if not self.following or not may_pass(error):
                        raise
                    log.warning("%s; trying again", error)
                    attempts -= 1
                    await asyncio.sleep(RETRY_PAUSE_S)
            raise MigrationFailed(
                f"{ATTEMPTS} attempts failed because the source compacted its history too early, or leases expired: "
                "run the command on a host closer to both clusters, or pause compaction during the migration"
            )

    # Copying

    async def _copy(self) -> None:
        journal, self._leases.is_lost, self._leases.followed = self._journal, False, 0
        if journal.continues:
            raise self._diverged(
                "the source has compacted revisions that the target does not have yet, or a lease has expired on the "
                "target only"
            )
        if not journal.revision:
            journal.note(revision=(await self._source.header()).revision, next_key=b"", copied=False)
        target_revision = (await self._target.header()).revision
        total = await self._source.count()
        start, done = journal.next_key or b"\0", 0
        changes: list[Change] = []
        size = 0
        async for source, target in self._pairs(journal.revision, target_revision, start):
            change = self._difference(source, target)
            done += source is not None
            if change is not None:
                changes.append(change)
                size += change.size
            if len(changes) >= FLUSH_CHANGES or size >= FLUSH_BYTES:
                await self._write({0: changes}, follow=False)
                journal.note(next_key=changes[-1].key + b"\0")
                changes, size = [], 0
            self._report("copy", done, total)
        await self._write({0: changes}, follow=False)
        self.copied_keys += done
        journal.note(next_key=b"", copied=True)

    async def _pairs(
        self, revision: int, target_revision: int, start: bytes = b"\0"
    ) -> AsyncIterator[tuple[KeyValue | None, KeyValue | None]]:
        """Works like paired_keys(), but omits the excluded keys."""
        async for source, target in paired_keys(self._source, revision, self._target, target_revision, start):
            if not self._skips((source or target or KeyValue()).key):
                yield source, target

    def _difference(self, source: KeyValue | None, target: KeyValue | None) -> Change | None:
        """Returns the change that makes the target's pair equal to the source's, or None if they are equal."""
        if source is None:
            assert target is not None, "at least one cluster has the key"
            return Change(target.key, None)
        if target is not None and (target.value, target.lease) == (source.value, source.lease):
            return None
        return Change(source.key, source.value, source.lease)

    # Following

    async def _follow(self, stop: asyncio.Event, *, follow: bool) -> None:
        """Applies later revisions of the source until the target has caught up and, with `follow`, `stop` is set."""
        journal, self.following = self._journal, True
        self._leases.followed = journal.revision
        goal_revision = (await self._source.header()).revision
        async with self._source.client.watch(
            b"\0", from_key=True, start_revision=journal.revision + 1
        ) as watch:
            watch._fails_fast = True  # A cut-over must not wait indefinitely while the source is read-only.
            try:
                while not self._leases.is_lost and (journal.revision < goal_revision or follow):
                    with contextlib.suppress(TimeoutError):
                        await self._apply(await watch.next(STOP_POLL_S))
                    journal.save_progress()
                    if follow and stop.is_set():
                        follow, goal_revision = False, (await self._source.header()).revision
                    self._report("follow", journal.revision, max(goal_revision, journal.revision))
            finally:
                journal.save_progress(now=True)

    async def _cut_over(self, stop: asyncio.Event) -> int:
        """Makes the source read-only and copies its last writes. If the source has a successor (an address of
        the target in its file `successor`), the source is then told to forward its clients there. Returns the
        source's revision. After a failure before the last step, the source accepts writes again."""
        has_successor = await verify_successor(self._source, self._target)
        verified_auth_version = await self._copy_and_verify_auth()
        # Many writes may have arrived during the comparison, and more arrive while the target catches up. The number of
        # rounds is limited, because the backlog grows forever if clients write faster than the target can.
        clock, backlog = asyncio.get_running_loop().time, math.inf
        for _ in range(CATCH_UP_ROUNDS):
            began, revision, previous_backlog = clock(), self._journal.revision, backlog
            await self._follow(stop, follow=False)
            backlog = self._journal.revision - revision
            if clock() - began < CAUGHT_UP_S or backlog >= previous_backlog:
                break
        try:
            await self._source.set_read_only(True)
            await self._follow(stop, follow=False)
            await self._leases.copy()
            if self._leases.is_lost:
                raise MigrationFailed("a lease has expired on the target only: run the same command again")
            await self._leases.renew_short()
            # READONLY does not stop changes of users and roles, so this check comes last.
            if await auth_version(self._source) != verified_auth_version:
                raise MigrationFailed(
                    "users or roles of the source changed during the cutover, so the source accepts writes again: "
                    "run the same command again"
                )
        except BaseException:
            await asyncio.shield(self._source.set_read_only(False))
            raise
        if has_successor:
            await self._forward_clients()
        return self._journal.revision

    async def _copy_and_verify_auth(self) -> AuthVersion:
        """Returns a version of the source's users and roles that the target matches, unless that version is already
        outdated. Raises MigrationFailed."""
        version = await auth_version(self._source)
        await copy_auth(self._source, self._target, self.auth, random_passwords=False)
        await self._verify_auth()
        return version

    async def _verify_auth(self) -> None:
        """Raises MigrationFailed unless both clusters have the same users, passwords, roles and permissions."""
        if differences := await compare_auth(self._source, self._target):
            omitted_count = len(differences) - DIFFERENCES_SHOWN
            summary = "; ".join(differences[:DIFFERENCES_SHOWN]) + (
                f"; and {omitted_count} more" if omitted_count > 0 else ""
            )
            self._journal.remove()  # the journal does not apply to a newly restored target
            raise MigrationFailed(
                f"the users and roles of the target differ from the source's: {summary}. The source still serves its "
                "clients. Restore the target again from a new snapshot, which includes the passwords"
            )
        self.is_auth_equal = True

    async def _forward_clients(self) -> None:
        """Activates the CUTOVER alarm. If the outcome of that request is unknown, the target may already accept writes,
        so the source must not become writable again, and no earlier step may be repeated."""
        while not self.forwards_clients:
            try:
                await self._source.forward_clients()
                self.forwards_clients = True
            except ClientError as error:
                if not may_pass(error):
                    raise MigrationFailed(
                        f"the source did not confirm the cutover: {error.message}. It may still be read-only: run "
                        "the same command again, or `kvctl alarm disarm` to keep using the source"
                    ) from None
                log.warning("%s; trying again", error)
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _apply(self, batch: WatchBatch) -> None:
        included_events = [event for event in batch.events if not self._skips(event.kv.key)]
        if included_events:
            revisions = {
                revision: [_change(event) for event in events]
                for revision, events in groupby(included_events, lambda event: event.kv.mod_revision)
            }
            await self._write(revisions, follow=True)
            self.followed_revisions += len(revisions)
        if batch.revision > self._journal.revision:  # a lagging member may report an older revision
            self._journal.revision = batch.revision
            self._leases.followed = batch.revision

    async def _write(self, revisions: Mapping[int, Sequence[Change]], *, follow: bool) -> None:
        """Writes `revisions`, the changes grouped by source revision. Grants any leases that the target lacks."""
        for _ in range(ATTEMPTS):
            for lease_id in {change.lease for changes in revisions.values() for change in changes} - {0}:
                if lease_id not in self._leases:
                    await self._leases.grant(lease_id)
            try:
                if self._journal.continues:
                    await self._write_with_same_numbers([*revisions.items()])
                elif follow:
                    await self._target.follow([*revisions.values()])
                else:
                    await self._target.write(revisions[0])
                return
            except LeaseNotFound:
                await self._leases.renew()
        raise MigrationFailed("leases expire on the target as soon as they are granted")

    async def _write_with_same_numbers(self, revisions: Sequence[Revision]) -> None:
        """Writes the revisions under their original numbers, several at a time.

        A transaction that overtakes its predecessor changes nothing, and neither do the transactions after
        it, but each still costs the target a log entry. The window (the number of revisions in flight)
        therefore shrinks to the number of transactions that arrived in order.
        A target that reorders requests, as etcd does with authentication enabled, receives only a few at a time."""
        while revisions:
            group = first_in_flight(revisions, self._window)
            previous_keys = [b"", *(witness_key(changes) for _, changes in group)]
            was_written = await gathered(
                [self._write_revision(*arguments) for arguments in zip(group, previous_keys)]
            )
            in_order_count = [*was_written, False].index(False)
            if in_order_count < len(group):
                self._window = max(1, in_order_count)
            elif in_order_count == self._window:
                self._window = min(IN_FLIGHT_REVISIONS_MAX, self._window + 1)
            revisions = revisions[in_order_count:]

    async def _write_revision(self, revision: Revision, previous_key: bytes) -> bool:
        """Writes one revision. Returns False if the target does not have the preceding revision yet."""
        number, changes = revision
        try:
            actual_number = await self._target.write_revision(number, changes, previous_key)
        except TooManyOperations:
            count = len(changes)
            raise MigrationFailed(
                f"revision {number} has {count} changes: start the target with --max-txn-ops={count}"
            ) from None
        if actual_number not in (0, number):
            raise self._diverged(
                f"the target is at revision {actual_number}, but the source is at {number}: another client has written "
                "to the target, or one of its leases has expired"
            )
        return bool(actual_number)

    def _diverged(self, why: str) -> MigrationFailed:
        """Returns the error for a target whose revision numbers can no longer match the source's."""
        self._journal.remove()  # the journal does not apply to a newly restored target
        return MigrationFailed(f"{why}. Restore it again from a new snapshot")

    # Comparing

    async def _compare(self) -> Comparison:
        """Compares the target with the source at the last followed revision, so later writes to the source do not
        matter."""
        revision = self._journal.revision
        comparison = Comparison(revision=revision)
        digests = hashlib.sha256(), hashlib.sha256()
        target_revision = (await self._target.header()).revision
        total = await self._source.count()
        async for source, target in self._pairs(revision, target_revision):
            for digest, kv in zip(digests, (source, target)):
                if kv is not None:
                    digest.update(KeyValue(key=kv.key, value=kv.value, lease=kv.lease).SerializeToString())
            comparison.source_keys += source is not None
            comparison.target_keys += target is not None
            if self._difference(source, target) is not None and len(comparison.differing) < DIFFERENCES_SHOWN:
                comparison.differing.append((source or target or KeyValue()).key)
            self._report("compare", comparison.source_keys, total)
        comparison.source_hash, comparison.target_hash = (digest.hexdigest() for digest in digests)
        copied_leases = await self._leases.copy()
        on_target = await self._target.lease_ids()
        on_source = copied_leases & await self._source.lease_ids()  # excludes leases that have expired since
        comparison.source_leases = len(on_source)
        comparison.missing_leases = sorted(on_source - on_target)
        return comparison


def _change(event: Event) -> Change:
    if event.type == "DELETE":
        return Change(event.kv.key, None)
    return Change(event.kv.key, event.kv.value, event.kv.lease)
