"""Histories and their files, as the file names describe them. This module performs no I/O.

    9f3c2a7be01d4c55/                                       a history: the log of one store, under a random ID
        INDEX-REVISION-TIME-AGE.base                        a copy of the database
        FIRST-LAST-REVISION-TIME-AGE-EARLIEST-LATEST-LEVEL.log    a segment of the log
        INDEX-REVISION-TIME-AGE-UNCERTAIN.heartbeat         proof that the log still ended at INDEX at TIME

Numbers are hexadecimal. Times are Unix times in milliseconds. AGE is the number of milliseconds for which the history
had been archived when the file was written; AGE comes from a monotonic clock, so it can be used for ordering files and
for retention even if the wall clock jumps.

Format 1 named a directory after its start time and cluster ID, and its file names have no age:

    20261220T140310Z-c1/INDEX-REVISION-TIME.base, FIRST-LAST-REVISION-TIME-LEVEL.log

Segments may overlap, because two leaders can archive at the same time during a leadership transfer.
"""

import re
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final, NamedTuple

MERGE_COUNT: Final = 100
"""This many adjacent segments of one level are merged into one segment of the next level."""
MERGE_BYTES: Final = 4 << 20
"""Segments are not merged beyond this compressed size, because readers hold a whole segment in memory."""
TOP_LEVEL: Final = 2
"""Under constant writes, a segment of level 0, 1 or 2 covers half a second, about a minute or about an hour."""

HISTORY_ID: Final = re.compile(r"[0-9a-f]{16}")
FORMAT_1_ID: Final = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{1,16}")
_FILE_NAME: Final = re.compile(r"([0-9a-f]{16}(?:-[0-9a-f]+)+)\.(base|log|heartbeat)")


@dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """A file of a history. `last` is the last log index that it covers, and `revision` the revision at that index."""

    last: int
    revision: int
    time_ms: int
    age_ms: int
    name: str = ""
    size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Base(File):
    """A base snapshot. It contains no write made after `time_ms`, but may lack the last writes before that time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Segment(File):
    """A range of log entries. `time_ms` is the timestamp of the last entry. `earliest_ms` and `latest_ms` bound the
    timestamps of all entries."""

    first: int
    earliest_ms: int
    latest_ms: int
    level: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat(File):
    """A record that no entry after `last` was acknowledged before `time_ms`. `is_uncertain` is set after a clock
    jump."""

    is_uncertain: bool = False


def name_of(file: File) -> str:
    """Returns the name under which a new file is stored."""
    common_fields = f"{file.last:016x}-{file.revision:x}-{file.time_ms:x}-{file.age_ms:x}"
    if isinstance(file, Segment):
        return f"{file.first:016x}-{common_fields}-{file.earliest_ms:x}-{file.latest_ms:x}-{file.level}.log"
    if isinstance(file, Heartbeat):
        return f"{common_fields}-{file.is_uncertain:d}.heartbeat"
    return f"{common_fields}.base"


def _parse(name: str, size: int, is_format_1: bool) -> File | None:
    match = _FILE_NAME.fullmatch(name)
    if match is None:
        return None
    kind, numbers = match[2], [int(number, 16) for number in match[1].split("-")]
    if is_format_1 and kind == "base":
        numbers.append(numbers[-1])  # TIME stands in for the missing AGE.
    elif is_format_1:
        numbers[4:4] = numbers[3:4] * 3  # TIME, the fourth number, stands in for AGE, EARLIEST and LATEST.
    first = numbers.pop(0) if kind == "log" else 0
    if len(numbers) != {"base": 4, "heartbeat": 5, "log": 7}[kind]:
        return None
    last, revision, time_ms, age_ms, *rest = numbers
    file: File
    if kind == "log":
        earliest_ms, latest_ms, level = rest
        file = Segment(
            first=first,
            last=last,
            revision=revision,
            time_ms=time_ms,
            age_ms=age_ms,
            earliest_ms=earliest_ms,
            latest_ms=latest_ms,
            level=level,
        )
    elif kind == "heartbeat":
        file = Heartbeat(
            last=last, revision=revision, time_ms=time_ms, age_ms=age_ms, is_uncertain=bool(rest[0])
        )
    else:
        file = Base(last=last, revision=revision, time_ms=time_ms, age_ms=age_ms)
    return replace(file, name=name, size=size)


class Span(NamedTuple):
    """A base snapshot and the unbroken log after it. Every position in a span can be restored."""

    base: Base
    segments: list[Segment]
    end: File
    """The newest file at the last index of the span."""

    @property
    def covers_time(self) -> bool:
        """Whether the log reaches the time of the base snapshot. If not, the span can be restored to a log position,
        but not to a point in time."""
        return self.end is not self.base and (
            self.end.last > self.base.last or self.end.age_ms >= self.base.age_ms
        )


@dataclass(slots=True)
class History:
    """The files of one history. Each list is sorted by log position."""

    id: str
    bases: list[Base] = field(default_factory=list)
    segments: list[Segment] = field(default_factory=list)
    heartbeats: list[Heartbeat] = field(default_factory=list)

    @property
    def is_format_1(self) -> bool:
        return FORMAT_1_ID.fullmatch(self.id) is not None

    @property
    def files(self) -> list[File]:
        """All files, oldest first."""
        return sorted(
            (*self.bases, *self.segments, *self.heartbeats), key=lambda file: (file.last, file.age_ms)
        )

    @property
    def last(self) -> int:
        """The last log index that any file mentions."""
        return max((file.last for file in self.files), default=0)

    @property
    def age_ms(self) -> int:
        return max((file.age_ms for file in self.files), default=0)

    def without(self, names: Container[str]) -> History:
        return History(
            self.id,
            [file for file in self.bases if file.name not in names],
            [file for file in self.segments if file.name not in names],
            [file for file in self.heartbeats if file.name not in names],
        )

    def after(self, index: int) -> list[Segment]:
        """Returns the fewest segments that hold the entries after `index`, up to the first gap."""
        path: list[Segment] = []
        best_segment: Segment | None = None
        for segment in self.segments:
            if best_segment is not None and segment.first > index + 1:
                path.append(best_segment)
                index, best_segment = best_segment.last, None
            if segment.first > index + 1:
                return path
            if segment.last > index and (best_segment is None or segment.last > best_segment.last):
                best_segment = segment
        return path if best_segment is None else [*path, best_segment]

    def reach(self, index: int) -> int:
        """Returns the last index that is reachable from `index` without a gap in the log."""
        path = self.after(index)
        return path[-1].last if path else index

    def unbroken_from(self, index: int) -> int:
        """Returns the lowest index from which `index` is reachable without a gap in the log."""
        for segment in sorted(self.segments, key=lambda segment: -segment.last):
            if segment.first <= index <= segment.last:
                index = segment.first - 1
        return index

    def spans(self) -> list[Span]:
        """Returns the restorable spans, oldest first. Consecutive spans are separated by a gap in the log."""
        spans: list[Span] = []
        for base in self.bases:
            if spans and base.last <= spans[-1].end.last:
                continue
            segments = self.after(base.last)
            end: File = segments[-1] if segments else base
            for heartbeat in self.heartbeats:
                if heartbeat.last == end.last and heartbeat.age_ms >= end.age_ms:
                    end = heartbeat
            spans.append(Span(base, segments, end))
        return spans

    def gaps(self) -> list[Span]:
        """Returns the spans after which entries are missing."""
        # Base snapshots are left out, because one can be briefly ahead of the archived log, which is not a gap.
        last_logged_index = max((file.last for file in (*self.segments, *self.heartbeats)), default=0)
        return [span for span in self.spans() if span.end.last < last_logged_index]

    def overlaps(self) -> list[list[Segment]]:
        """Returns the groups of segments that have entries in common."""
        groups: list[list[Segment]] = []
        last = -1
        for segment in self.segments:
            if segment.first > last:
                groups.append([])
            groups[-1].append(segment)
            last = max(last, segment.last)
        return [group for group in groups if len(group) > 1]

    def redundant(self) -> list[File]:
        """Returns the segments that lie within another segment, and the heartbeats that newer files supersede."""
        contained_segments: list[File] = []
        last = -1
        for segment in self.segments:
            if segment.last <= last:
                contained_segments.append(segment)
            last = max(last, segment.last)
        newest_by_index = {heartbeat.last: heartbeat for heartbeat in self.heartbeats}
        return contained_segments + [
            heartbeat
            for heartbeat in self.heartbeats
            if heartbeat is not newest_by_index[heartbeat.last] or self.after(heartbeat.last)
        ]

    def merges(self) -> list[list[Segment]]:
        """Returns the groups of adjacent segments that should each be merged into one segment."""
        groups: list[list[Segment]] = []
        last = -1
        for start in self.segments:
            if start.last <= last:
                continue
            path = self.after(start.first - 1)
            last = path[-1].last
            for level, run in groupby(path, key=lambda segment: segment.level):
                if level < TOP_LEVEL:
                    groups += _full_groups(run, [base.last for base in self.bases])
        return groups


def _full_groups(segments: Iterable[Segment], base_indexes: Sequence[int]) -> list[list[Segment]]:
    """Returns the groups of two or more segments that have reached MERGE_COUNT, MERGE_BYTES or a base snapshot.

    Retention deletes whole segments, so a segment that continued far past a base snapshot would keep expired values."""
    groups, group, size = list[list[Segment]](), list[Segment](), 0
    for segment in segments:
        group.append(segment)
        size += segment.size
        reaches_base = any(segment.first <= index <= segment.last for index in base_indexes)
        if len(group) == MERGE_COUNT or size >= MERGE_BYTES or reaches_base:
            if len(group) > 1:
                groups.append(group)
            group, size = [], 0
    return groups


def merged(segments: Sequence[Segment]) -> Segment:
    """Returns the segment that replaces these adjacent segments."""
    return replace(
        segments[-1],
        first=segments[0].first,
        earliest_ms=min(segment.earliest_ms for segment in segments),
        latest_ms=max(segment.latest_ms for segment in segments),
        level=segments[-1].level + 1,
    )


def histories(listed: Iterable[tuple[str, int]]) -> dict[str, History]:
    """Returns the histories by ID, given the path and size of each file. Files of other programs are ignored."""
    by_id: dict[str, History] = {}
    for path, size in sorted(listed):
        directory, _, name = path.rpartition("/")
        is_format_1 = FORMAT_1_ID.fullmatch(directory) is not None
        file = _parse(name, size, is_format_1) if is_format_1 or HISTORY_ID.fullmatch(directory) else None
        if file is None:
            continue
        history = by_id.setdefault(directory, History(directory))
        if isinstance(file, Segment):
            history.segments.append(file)
        elif isinstance(file, Base):
            history.bases.append(file)
        elif isinstance(file, Heartbeat):
            history.heartbeats.append(file)
    for history in by_id.values():
        history.bases.sort(key=lambda file: (file.last, file.age_ms))
        history.heartbeats.sort(key=lambda file: (file.last, file.age_ms))
        history.segments.sort(key=lambda file: (file.first, -file.last))
    return by_id
