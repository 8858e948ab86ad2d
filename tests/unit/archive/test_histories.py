"""Tests how file names alone determine which positions can be restored, and which files can be merged or deleted."""

import random

import pytest

from kvstore.member.archive.layout import MERGE_BYTES, MERGE_COUNT, Base, Segment, histories, merged, name_of
from kvstore.member.archive.retention import expired_files
from tests.support.depth import scaled

ID = "0123456789abcdef"


def segment(first, last, level=0):
    times = {"time_ms": last, "earliest_ms": first, "latest_ms": last}
    return Segment(first=first, last=last, revision=last, age_ms=last, level=level, **times)


def base(index):
    return Base(last=index, revision=index, time_ms=index, age_ms=index)


def history(*files, size=1):
    return histories((f"{ID}/{name_of(file)}", size) for file in files)[ID]


def positions(history):
    return {index for span in history.spans() for index in range(span.base.last, span.end.last + 1)}


def test_foreign_files_are_ignored():
    name = name_of(base(1))
    foreign = [name, f"other/{name}", f"{ID}/{name}.part", f"{ID}/{1:016x}-1.base", f"a/{ID}/{name}"]
    assert histories((path, 1) for path in foreign) == {}


@pytest.mark.parametrize("seed", range(scaled(40)))
def test_cleanup_keeps_every_position_that_is_retained(seed):
    rng = random.Random(seed)
    ranges = {(first, first + rng.randrange(6)) for first in rng.choices(range(1, 60), k=40)}
    bases = set(rng.choices(range(60), k=4))
    archive_history = history(*(segment(*bounds) for bounds in ranges), *map(base, bases))
    reachable = set(bases)
    for index in range(70):
        if index in reachable and any(first <= index + 1 <= last for first, last in ranges):
            reachable.add(index + 1)
    assert positions(archive_history) == reachable
    assert (
        positions(archive_history.without({file.name for file in archive_history.redundant()})) == reachable
    )
    limit = rng.randrange(60)
    remaining = archive_history.without(
        {file.name for file in expired_files(archive_history, archive_history, limit)}
    )
    assert {index for index in reachable if index >= limit} <= positions(remaining)
    assert sum(file.age_ms <= limit for file in remaining.bases) <= 1


def test_segments_are_merged_on_both_sides_of_a_gap():
    archive_history = history(
        *(segment(index, index) for index in range(1, 2 * MERGE_COUNT + 20) if index != MERGE_COUNT + 5)
    )
    results = [merged(group) for group in archive_history.merges()]
    assert [(result.first, result.last, result.level) for result in results] == [
        (1, MERGE_COUNT, 1),
        (MERGE_COUNT + 6, 2 * MERGE_COUNT + 5, 1),
    ]


def test_a_merged_segment_does_not_keep_expired_entries_past_a_base_snapshot():
    archive_history = history(
        base(0), base(5), *(segment(index, index) for index in range(1, MERGE_COUNT + 6))
    )
    results = [merged(group) for group in archive_history.merges()]
    assert [(result.first, result.last) for result in results] == [(1, 5), (6, MERGE_COUNT + 5)]


def test_large_segments_are_merged_no_further():
    files = [segment(index, index) for index in range(1, 5)]
    assert history(*files, size=MERGE_BYTES).merges() == []
    assert [len(group) for group in history(*files, size=MERGE_BYTES // 2).merges()] == [2, 2]
