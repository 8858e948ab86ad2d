"""Reconstructs a past state from an archive: resolves the target to a log position, and replays the log up to it.

The archive may change during a restore because the leader merges segments, and files may turn out to be
corrupt. Both cases are handled in the same way: the missing or corrupt file is excluded, and the rest of the
work is planned again.
"""

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from kvstore.backup import archive_time
from kvstore.backup.archive import (
    Archive,
    NotArchived,
    Progress,
    Unreadable,
    by_store,
    check_encryption,
    choose,
    count_reads,
    extent,
    only,
    store_errors,
)
from kvstore.backup.archive_replay import Diverged, Replay
from kvstore.catalog.instance import format_time
from kvstore.member.archive.layout import Base, File, History
from kvstore.member.archive.repository import BadFile, CatalogEntry, Repository
from kvstore.member.commands import FromNewerMember
from kvstore.member.snapshot import export_process
from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.disk_room import lmdb_errors

LOOKAHEAD_FILES: Final = 20
"""The checksum of a state is recorded once the leader has flushed that state, which takes up to 5 seconds or 10
segments. A replay looks for checksums in the headers of this many later files."""


class Position(NamedTuple):
    """A place in the log of a store, written INDEX:HISTORY. It always denotes the same state.

    An entry can hold several revisions. INDEX.REVISION:HISTORY stops inside the entry, at the end of that revision."""

    history: str
    last: int
    revision: int | None = None

    def __str__(self) -> str:
        return f"{self.last}{'' if self.revision is None else f'.{self.revision}'}:{self.history}"

    @classmethod
    def parse(cls, text: str) -> Position:
        """Raises ValueError."""
        match = re.fullmatch(r"([0-9]+)(?:\.([0-9]+))?:([0-9A-Za-z-]+)", text)
        if match is None:
            raise ValueError(
                f'invalid position "{text}": expected the value that an earlier restore printed, '
                "such as 1234:9f3c2a7be01d4c55"
            )
        return cls(match[3], int(match[1]), None if match[2] is None else int(match[2]))


@dataclass(frozen=True)
class Moment:
    """A restore target: a Unix time, the last state with a revision, a position, or by default the newest state."""

    archive: Archive
    at_ms: int | None = None
    revision: int | None = None
    position: Position | None = None


@dataclass(frozen=True)
class ResolvedTarget:
    """The state to which a target resolved. `warnings` names unusable files that the restore did not need."""

    revision: int
    time_ms: int
    position: Position
    name: str
    warnings: tuple[str, ...] = ()


def save(moment: Moment, path: str, progress: Progress = lambda done, total: None) -> ResolvedTarget:
    """Creates the snapshot file `path`. The same position always produces an identical file. Raises NotArchived and
    OSError."""
    with replayed(moment, os.path.dirname(os.path.abspath(path)), progress) as (machine, reached):
        machine.abandon()
        export_process.save(machine.database.path, path)
        return reached


def save_database(moment: Moment, path: str, progress: Progress) -> ResolvedTarget:
    """Like save(), but `path` becomes a member's database, which needs no conversion. The same position always produces
    the same state, but not an identical file."""
    with replayed(moment, os.path.dirname(os.path.abspath(path)), progress) as (machine, reached):
        machine.abandon()
        os.rename(machine.database.path, path)
        return reached


@contextmanager
def replayed(
    moment: Moment, parent_dir: str, progress: Progress
) -> Iterator[tuple[StateMachine, ResolvedTarget]]:
    """Yields the state at `moment`, in a temporary directory below `parent_dir`. Raises NotArchived and OSError."""
    repository, catalog = moment.archive.open()
    if moment.position is not None:
        catalog = only(catalog, moment.position.history, is_whole=True)
    candidates = [choose(catalog, at_ms=moment.at_ms, revision=moment.revision)]
    store = by_store(catalog.values())[candidates[0].store_id]  # all histories of the chosen cluster
    if moment.position is not None:  # The histories of a store overlap, and may need different keys.
        candidates = [
            entry for entry in reversed(store) if _covers(entry.history, moment.position)
        ] or candidates
    with (
        tempfile.TemporaryDirectory(prefix=".kvctl-archive-", dir=parent_dir) as directory,
        lmdb_errors(parent_dir),
    ):
        recoveries = [_Recovery(repository, entry, store, directory, progress) for entry in candidates]
        try:
            with store_errors():
                recovery, replay = _first_to_reach(recoveries, moment)
            chosen = recovery.chosen
            machine = replay.machine
            machine.flush()
            position = Position(
                chosen.store_id, machine.applied_index, machine.revision if replay.is_partial else None
            )
            warnings = tuple(str(bad) for bad in recovery.bad.values())
            yield (
                machine,
                ResolvedTarget(machine.revision, replay.time_ms, position, chosen.identity.name, warnings),
            )
        except FromNewerMember as error:
            raise NotArchived(str(error)) from None
        finally:
            for attempt in recoveries:
                attempt.close()


def _covers(history: History, position: Position) -> bool:
    return any(span.base.last <= position.last <= span.end.last for span in history.spans())


def _first_to_reach(recoveries: Sequence[_Recovery], moment: Moment) -> tuple[_Recovery, Replay]:
    """Returns the first recovery that reaches the target. If none does, raises the NotArchived of the first."""
    errors = []
    for recovery in recoveries:
        try:
            return recovery, recovery.run(moment)
        except NotArchived as error:
            errors.append(error)
            recovery.close()
    raise errors[0]


class _Recovery:
    """One attempt to reach a target in one history."""

    def __init__(
        self,
        repository: Repository,
        chosen: CatalogEntry,
        store: Sequence[CatalogEntry],
        directory: str,
        progress: Progress,
    ) -> None:
        self.chosen = chosen
        self.bad: dict[str, BadFile] = {}
        self._repository = repository
        self._listed_history = chosen.history
        # The other histories of the same cluster, for error messages.
        self._siblings = [entry.history for entry in store if entry is not chosen]
        self._checkpoint_files = set[str]()
        """The names of the files whose checkpoints have been passed to the replay."""
        self._directory = directory
        self._progress = progress
        self._replay: Replay | None = None

    @property
    def _history(self) -> History:
        return self._listed_history.without(self.bad)

    def close(self) -> None:
        if self._replay is not None:
            self._replay.machine.abandon()
            self._replay, self._checkpoint_files = None, set()

    def run(self, moment: Moment) -> Replay:
        """Returns the replay when it has reached the target. Raises NotArchived and StoreFailed."""
        check_encryption(self._repository, self.chosen)
        conflict = self._first_conflict()
        last, revision, target = self._listed_history.last, moment.revision, "the newest state"
        if moment.position is not None:
            last, revision = moment.position.last, moment.position.revision
            target = f"position {moment.position}"
        elif moment.at_ms is not None:
            last, target = self._retrying(partial(self._resolve, moment.at_ms)), format_time(moment.at_ms)
        elif revision is not None:
            target = f"revision {revision}"
        is_open_ended = moment.revision is not None
        if not is_open_ended:
            self._reject_conflict(conflict, last)
        try:
            replay = self._retrying(partial(self._replay_to, last, revision, is_open_ended, target))
        except Diverged as error:
            assert self._replay is not None
            self._reject_conflict(conflict, self._replay.machine.applied_index)
            raise NotArchived(
                f"cannot restore {target}: replaying the log does not reproduce the state that the cluster recorded: "
                f"{error}; restore --position {self._position(self._replay.verified)}, the last verified state, or a "
                "state after a later base snapshot"
            ) from None
        self._reject_conflict(
            conflict, replay.machine.applied_index + (replay.has_stopped and not replay.is_partial)
        )
        return replay

    def _position(self, last: int) -> Position:
        return Position(self.chosen.store_id, last)

    def _retrying[Result](self, step: Callable[[], Result]) -> Result:
        """Repeats `step` until it succeeds, each time without the unusable file that made it fail."""
        while True:
            try:
                return step()
            except BadFile as bad:
                self._rule_out(bad)

    def _rule_out(self, bad_file: BadFile) -> None:
        """Excludes an unusable file from later attempts. A missing file may have been merged, so the history is listed
        again."""
        if bad_file.is_missing:
            self._listed_history = self._repository.history(self._listed_history.id)
        if any(file.name == bad_file.file.name for file in self._listed_history.files):
            self.bad[bad_file.file.name] = bad_file

    def _first_conflict(self) -> int | None:
        """Returns the first log index for which the history has two different entries, or None."""
        for group in self._listed_history.overlaps():
            conflict = self._repository.first_conflict(self._listed_history, group, lambda bad: None)
            if conflict is not None:
                return conflict
        return None

    def _reject_conflict(self, conflict: int | None, last: int) -> None:
        if conflict is not None and last >= conflict:
            raise NotArchived(
                f"two copies of a data directory wrote different entries to history {self.chosen.store_id} from entry "
                f"{conflict} on; restore --position {self._position(conflict - 1)}, or a history that "
                "diverged from this one"
            )

    def _resolve(self, at_ms: int) -> int:
        """Returns the log index of the state at a Unix time in milliseconds. Raises NotArchived."""
        history = self._history
        crossings = archive_time.find_cuts(history, at_ms, partial(self._repository.entries, history))
        last = archive_time.resolved(crossings)
        if last is not None:
            return last
        if all(crossing.next_ms is None for crossing in crossings):
            hint = self._time_hint(crossings[-1].last) if crossings else ""
            raise self._unavailable(format_time(at_ms), hint)
        candidates = " or ".join(f"--position {self._position(crossing.last)}" for crossing in crossings[-5:])
        raise NotArchived(
            f"cannot determine which writes were acknowledged before {format_time(at_ms)}, because the cluster's clock "
            f"jumped or writes have no timestamp; use --revision, or {candidates}"
        )

    def _replay_to(self, last: int, revision: int | None, is_open_ended: bool, target: str) -> Replay:
        """Replays to index `last`, stopping at the end of `revision`. With `is_open_ended`, the replay must reach
        `revision` but need not reach `last`."""
        history, replay = self._history, self._replay
        base = _base_for(history, last, revision)
        if base is None:
            raise self._unavailable(target)
        if replay is not None and replay.machine.applied_index < base.last:
            self.close()
        start = base.last if self._replay is None else self._replay.machine.applied_index
        segments = [segment for segment in history.after(start) if segment.first <= last and start < last]
        if is_open_ended:
            assert revision is not None
            is_reachable = max(file.revision for file in (base, *history.after(base.last))) >= revision
        else:
            is_reachable = history.reach(start) >= last
        if not is_reachable:
            raise self._unavailable(target, self._gap_hint(history, base, last))
        size = sum(segment.size for segment in segments) + (base.size if self._replay is None else 0)
        count_reads(self._repository, self._progress, size)
        replay = self._replay = self._replay or Replay(self._repository, history, base, self._directory)
        later_segments = history.after(start)
        files = [
            *later_segments,
            *(
                heartbeat
                for heartbeat in history.heartbeats
                if later_segments and heartbeat.last == later_segments[-1].last
            ),
        ]
        for number, segment in enumerate(segments):
            if not replay.has_stopped:
                self._load_checkpoints(replay, files[number : number + LOOKAHEAD_FILES])
                replay.apply(self._repository.entries(history, segment), last, revision)
        machine = replay.machine
        if revision not in (None, machine.revision) or not (is_open_ended or machine.applied_index == last):
            raise self._unavailable(target)
        # A revision ends where the next revision begins, so the replay must have reached the next revision or the end
        # of the log.
        if (
            is_open_ended
            and not replay.has_stopped
            and self._listed_history.after(machine.applied_index)
            and machine.applied_index < last
        ):
            raise self._unavailable(target, self._gap_hint(history, base, last))
        return replay

    def _load_checkpoints(self, replay: Replay, files: Sequence[File]) -> None:
        """Passes the checkpoints in these files to the replay. Raises BadFile only if the first file is
        unusable, because that file is replayed next. Other unusable files are skipped."""
        history = self._listed_history
        for file in files:
            if file.name not in self._checkpoint_files:
                try:
                    header = None if history.is_format_1 else self._repository.header(history, file)
                except BadFile:
                    if file is files[0]:
                        raise
                    continue
                replay.recorded.add(file, header)
                self._checkpoint_files.add(file.name)

    def _time_hint(self, last: int) -> str:
        """Returns the end of an error message for a time that the archive does not cover. `last` is the last index that
        can be restored before that time."""
        if all(history.last <= last for history in (self._listed_history, *self._siblings)):
            return "; omit --at to restore the newest state"
        return f"; the last archived state before that time is --position {self._position(last)}"

    def _gap_hint(self, history: History, base: Base, last: int) -> str:
        """Returns the end of an error message that names the last position before a gap, or "" if there is no gap."""
        last_before_gap = history.reach(base.last)
        if last_before_gap >= min(last, self._listed_history.last):
            return ""
        return f"; the log has a gap after --position {self._position(last_before_gap)}"

    def _unavailable(self, target: str, hint: str = "") -> NotArchived:
        for bad_file in self.bad.values():
            if bad_file.needs_key:
                return Unreadable(f"cannot restore {target}: {bad_file}")
        causes = "".join(f"{bad_file}; " for bad_file in list(self.bad.values())[:3])
        return NotArchived(
            f"cannot restore {target}: {causes}{extent(self.chosen.store_id, [self._history, *self._siblings])}{hint}"
        )


def _base_for(history: History, last: int, revision: int | None) -> Base | None:
    """Returns the newest base snapshot that contains nothing beyond the target."""
    candidates = [
        base
        for base in history.bases
        if base.last <= last and (revision is None or base.revision <= revision)
    ]
    return candidates[-1] if candidates else None
