"""Keeps the current state restorable: verifies the archive, takes base snapshots, merges segments and applies
retention.

Whatever the cause of a gap, the same check finds it: the verified files must include a base snapshot and an unbroken
log from there to the last archived entry. If they do not, the remedy is always a new base snapshot."""

import os
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvstore.member.archive import retention
from kvstore.member.archive.checkpoints import thinned
from kvstore.member.archive.entries import Stamped, encode_blocks
from kvstore.member.archive.format import BLOCK_BYTES, COMPRESSION_LEVEL, Header
from kvstore.member.archive.layout import Base, File, History, Segment, merged
from kvstore.member.archive.repository import BadFile, Repository
from kvstore.member.archive.stores import StoreFailed
from kvstore.member.archive.writer import Environment, Session, Task
from kvstore.member.large_files import delete

BASE_EVERY_MS: Final = 24 * 3600 * 1000
SMALL_LOG_BYTES: Final = 16 << 20
"""A log up to this compressed size is replayed in seconds, so it does not justify a new base snapshot."""
SCRUB_BYTES: Final = 1 << 20
"""Each inspection rereads this many bytes of the verified files, on average. At one inspection per minute, new
corruption in a small archive is found immediately, and the traffic for a large archive is at most 43 GiB per month."""
SCRUB_FILE_BYTES: Final = 8 << 10
"""Rereading a file counts as at least this many bytes of SCRUB_BYTES, to cover the cost of the request to the store."""
SPOOL_FILE: Final = "out-0.db"
"""The temporary copy of the database, in a directory that the member empties when it starts."""

CopyDatabase = Callable[[str], tuple[int, int, int, int]]
"""Writes a verified copy of the database to a new file, and returns its (index, term, revision, key count)."""


class Maintenance:
    """Inspects and cleans up the history that the writer is currently writing (its Session). Methods raise StoreFailed
    and OSError."""

    def __init__(
        self, task: Task, repository: Repository, environment: Environment, copy_database: CopyDatabase
    ) -> None:
        self._task = task
        self._repository = repository
        self._environment = environment
        self._copy_database = copy_database
        self._history = History("")
        self._verified_sizes: dict[str, int] = {}
        """The size of each file that was read successfully, least recently read first."""
        self._bad_names = set[str]()
        self._consistent_segments = set[str]()
        """Segments that are known to agree with the segments that they overlap."""
        self._scrub_credit = 0
        self._gaps: set[int] | None = None
        """The indexes after which the log had gaps at the last inspection, or None if the latest state could not be
        restored then."""
        self._was_broken = False
        self._has_ancestors = True
        self.base_from: int | None = None
        """The lowest log index that the next base snapshot must include, or None if no snapshot is due."""

    def inspect(self, session: Session) -> None:
        """Finds out whether the current state can be restored, and whether a base snapshot is due."""
        try:
            self._inspect(session)
        except BaseException:
            session.is_intact = False
            raise

    def _inspect(self, session: Session) -> None:
        written_index = session.written
        self._list(session)
        self.base_from = None
        if self._find_conflict(session):
            return
        bad_count_before = len(self._bad_names)
        self._scrub(self._needed(written_index))
        needed_files = self._needed(written_index)
        while unverified_files := [
            file for file in needed_files if self._verified_sizes.get(file.name) != file.size
        ]:
            for file in unverified_files:
                self._verify(file)
            needed_files = self._needed(written_index)
        usable_history = self._history.without(self._bad_names)
        if not needed_files and (session.is_intact or self._history.bases) and not self._was_broken:
            self._environment.log(
                "warn",
                "archive files are missing or corrupt, so the present cannot be restored; taking a new base snapshot",
                history=session.identity.store_ids[0],
            )
        gaps = {span.end.last for span in usable_history.gaps()} if needed_files else None
        if gaps is not None and self._gaps is not None and gaps - self._gaps:
            self._environment.log("warn", "older archive files are missing; run `kvctl archive verify`")
        self._gaps, self._was_broken = gaps, not needed_files
        session.is_intact = bool(needed_files) and needed_files[0].age_ms >= session.identity.min_base_age_ms
        # If `needed_files` is not empty, its first file is the base snapshot.
        if not needed_files:
            self.base_from = usable_history.unbroken_from(written_index)
        elif (
            not session.is_intact
            or len(self._bad_names) > bad_count_before
            or self._has_old_key(needed_files[0])
        ):
            self.base_from = needed_files[0].last
        elif _is_slow_to_replay(needed_files, session.age_ms()):
            self.base_from = needed_files[0].last + 1

    def _list(self, session: Session) -> None:
        if session.history_id != self._history.id:
            self._verified_sizes, self._bad_names, self._consistent_segments = {}, set(), set()
            self._gaps, self._was_broken, self._has_ancestors = None, False, True
        self._history = self._repository.history(session.history_id)
        session.listed = self._history.last, self._environment.now()
        names = {file.name for file in self._history.files}
        self._verified_sizes = {name: size for name, size in self._verified_sizes.items() if name in names}
        self._bad_names &= names
        self._consistent_segments &= names

    def _find_conflict(self, session: Session) -> bool:
        """Returns whether overlapping segments disagree, and if so records that in the session."""
        for group in self._history.without(self._bad_names).overlaps():
            names = {segment.name for segment in group}
            if names <= self._consistent_segments:
                continue
            if self._repository.first_conflict(self._history, group, self._record_bad_file) is not None:
                session.is_intact, session.has_conflict = False, True
                return True
            self._consistent_segments |= names
        return False

    def _needed(self, written_index: int) -> list[File]:
        """Returns the base snapshot and the segments needed to restore the current state, or an empty list."""
        usable_history = self._history.without(self._bad_names)
        if usable_history.bases and usable_history.reach(usable_history.bases[-1].last) >= written_index:
            return [usable_history.bases[-1], *usable_history.after(usable_history.bases[-1].last)]
        return []

    def _scrub(self, needed_files: Sequence[File]) -> None:
        """Reads some verified files again, in rotation."""
        by_name = {file.name: file for file in needed_files}
        self._scrub_credit += SCRUB_BYTES
        for file in [by_name[name] for name in self._verified_sizes if name in by_name]:
            if self._scrub_credit < max(file.size, SCRUB_FILE_BYTES):
                return
            self._scrub_credit -= max(file.size, SCRUB_FILE_BYTES)
            self._verify(file)
        self._scrub_credit = 0

    def _verify(self, file: File) -> bool:
        try:
            self._repository.verify(self._history, file)
        except BadFile as bad:
            self._record_bad_file(bad)
            return False
        self._verified_sizes.pop(file.name, None)
        self._verified_sizes[file.name] = file.size
        return True

    def _record_bad_file(self, bad: BadFile) -> None:
        self._bad_names.add(bad.file.name)
        self._environment.log("warn", "an archive file is unusable", error=str(bad))

    def _has_old_key(self, base: File) -> bool:
        try:
            return (
                bool(self._repository.keys)
                and self._repository.header(self._history, base).key_id != self._repository.key_id
            )
        except BadFile:
            return True

    def take_base(self, session: Session) -> bool:
        """Takes a base snapshot if one is due and the database file is recent enough. Returns whether it did."""
        if self.base_from is None or session.stored < self.base_from:
            return False
        path = os.path.join(self._task.spool, SPOOL_FILE)
        with suppress(FileNotFoundError):
            delete(path)
        try:
            index, term, revision, key_count = self._copy_database(path)
            time_ms = int(self._environment.wall_s() * 1000) + 1
            base = Base(last=index, revision=revision, time_ms=time_ms, age_ms=session.age_ms() + 1)
            with open(path, "rb") as file:
                blocks = iter(lambda: file.read(BLOCK_BYTES), b"")
                self._repository.write(
                    session.history_id, base, Header(session.identity, term, key_count), blocks
                )
        finally:
            with suppress(FileNotFoundError):
                delete(path)
        self.base_from, session.base_age_ms = None, base.age_ms
        self._environment.log(
            "info", "archived a base snapshot", history=session.identity.store_ids[0], revision=revision
        )
        return True

    def tidy(self, session: Session) -> None:
        """Merges segments and deletes the files that are no longer needed. It must follow a successful inspect()."""
        if session.has_conflict:
            return  # Keep the conflicting segments: without them, a restore could mix two logs and not notice.
        history = self._history
        for group in history.without(self._bad_names).merges():
            self._merge(session, group)
        usable_history = history.without(self._bad_names)
        obsolete_files = usable_history.redundant()
        if self._task.retention_s and session.is_intact:
            obsolete_files += self._expired(session.age_ms() - int(self._task.retention_s * 1000))
        self._delete(history, obsolete_files)
        self._repository.store.remove_unfinished(history.id)
        has_relatives = session.identity.parent or len(session.identity.store_ids) > 1
        if self._task.retention_s and session.is_intact and has_relatives and self._has_ancestors:
            catalog = self._repository.catalog()
            session.identity = retention.watch_ancestors(catalog, session.identity, session.age_ms())
            self._has_ancestors = bool(session.identity.ancestors)
            for ancestor in retention.expired_ancestors(catalog, session.identity, session.age_ms()):
                self._repository.store.remove_unfinished(ancestor.id)
                self._delete(ancestor, ancestor.files)
                self._environment.log("info", "deleted an expired archive history", history=ancestor.id)

    def _expired(self, before_age_ms: int) -> list[File]:
        """Returns the expired files, after verifying the oldest base snapshot that will remain."""
        while True:
            usable_history = self._history.without(self._bad_names)
            expired = retention.expired_files(self._history, usable_history, before_age_ms)
            kept_bases = [base for base in usable_history.bases if base not in expired]
            if len(kept_bases) == len(usable_history.bases) or self._verify(kept_bases[0]):
                return expired

    def _delete(self, history: History, files: Sequence[File]) -> None:
        for name in dict.fromkeys(file.name for file in files):
            self._repository.store.delete(f"{history.id}/{name}")

    def _merge(self, session: Session, group: Sequence[Segment]) -> None:
        history, repository = self._history, self._repository
        headers = list[Header]()

        def entries() -> Iterator[Stamped]:
            last = 0
            for segment in group:
                segment_entries = repository.entries(history, segment, headers.append)
                yield from (stamped for stamped in segment_entries if stamped.entry.index > last)
                last = segment.last

        try:
            # The header is written first, but needs the checkpoints of all inputs. The blocks are therefore buffered
            # until all inputs are read, and are compressed to save memory.
            blocks = [zlib.compress(block, COMPRESSION_LEVEL) for block in encode_blocks(entries())]
            checkpoints = thinned(checkpoint for header in headers for checkpoint in header.checkpoints)
            header = replace(headers[-1], identity=session.identity, checkpoints=checkpoints)
            result = repository.write(history.id, merged(group), header, map(zlib.decompress, blocks))
        except BadFile as bad:
            self._record_bad_file(bad)
            return
        # The inputs become redundant only when the result has been read back.
        if not self._verify(result):
            raise StoreFailed(f"{history.id}/{result.name} cannot be read back")
        self._consistent_segments |= {result.name, *(segment.name for segment in group)}
        history.segments = sorted(
            [*history.segments, result], key=lambda segment: (segment.first, -segment.last)
        )


def _is_slow_to_replay(needed_files: Sequence[File], age_ms: int) -> bool:
    """Returns whether the log after a base snapshot is so old or large that replaying it would be slow."""
    base, *segments = needed_files
    is_old = bool(segments) and age_ms - base.age_ms >= BASE_EVERY_MS
    return is_old or sum(segment.size for segment in segments) > max(base.size, SMALL_LOG_BYTES)
