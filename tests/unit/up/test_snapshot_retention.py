"""Which hourly snapshots are deleted, and what the status says about them."""

import pytest

from kvstore.shared.part_details import SnapshotDetails
from kvstore.up.report.backup import backup
from kvstore.up.report.facts import Facts, Part
from kvstore.up.snapshots.retention import NAME, Disk, Saved, name_for, obsolete


def hourly(count, size=1, cluster=0xA, first=0):
    return [Saved(name_for(3600 * hour, cluster), size, 0) for hour in range(first, first + count)]


@pytest.mark.parametrize(
    ("saved", "disk", "needed", "deleted_count"),
    [
        (hourly(48), Disk(1000, 900), 0, 0),
        (hourly(50), Disk(1000, 900), 0, 2),
        (hourly(5, size=30), Disk(1000, 800), 0, 2),  # more than a tenth of the disk
        (hourly(2, size=300), Disk(1000, 400), 0, 1),  # The latest stays, however large it is.
        (hourly(5, size=10), Disk(1000, 105), 20, 2),  # room for the next one
        (hourly(5, size=10), Disk(1000, 105), 500, 0),  # The next one can never fit.
        (hourly(5, size=10), Disk(1000, 85), 0, 2),  # Other files have used the reserve.
    ],
)
def test_the_oldest_are_deleted(saved, disk, needed, deleted_count):
    assert all(NAME.fullmatch(one.name) for one in saved)
    assert obsolete(saved, saved[-1].name, disk, needed) == saved[:deleted_count]


def test_an_empty_new_cluster_does_not_displace_the_old_one():
    old, new = hourly(3), hourly(60, cluster=0xB, first=3)
    assert obsolete(old + new, new[-1].name, Disk(1000, 900)) == old[:2] + new[:13]


def test_a_snapshot_from_a_clock_that_was_set_back_stays():
    saved = hourly(49)
    assert obsolete(saved, saved[0].name, Disk(1000, 900)) == [saved[1]]


@pytest.mark.parametrize(
    ("details", "summary", "counts"),
    [
        (SnapshotDetails(), "are off", (0, 0)),
        (SnapshotDetails("/d"), "no snapshot yet", (0, 0)),
        (SnapshotDetails("/d", name="a.db", current_s=99_400), "10 min old: /d/a.db", (0, 0)),
        (SnapshotDetails("/d", name="a.db", current_s=82_000), "5 h old", (0, 1)),
        (SnapshotDetails("/d", problem="full"), "no snapshot yet", (0, 1)),
        (SnapshotDetails("/d", is_chosen=True, problem="full"), "no snapshot yet", (1, 0)),
    ],
)
def test_the_status(details, summary, counts):
    entry, problems, warnings = backup(Facts([Part("member")], snapshots=details), 100_000_000)
    assert summary in entry["summary"] and (len(problems), len(warnings)) == counts
    assert backup(Facts([Part("proxy")], snapshots=details), 100_000_000) == (None, [], [])
