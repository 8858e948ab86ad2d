"""Tests when automatic compaction runs, and which revision it compacts to."""

from kvstore.member.server.auto_compaction import AutoCompaction


def test_mode_revision_keeps_the_newest_revisions():
    auto = AutoCompaction("revision", 100, now=0.0)
    assert auto.tick(299.0, 5000) is None
    assert auto.tick(300.0, 5000) == 4900
    assert auto.tick(301.0, 6000) is None
    assert auto.tick(600.0, 50) is None  # nothing to compact
    assert AutoCompaction("off", 0, now=0.0).tick(10_000.0, 5000) is None


def test_mode_periodic_keeps_the_revisions_of_the_retention_period():
    auto = AutoCompaction("periodic", 600.0, now=0.0)
    targets = [
        (now, target) for now in range(0, 2000, 10) if (target := auto.tick(float(now), now + 1)) is not None
    ]
    assert [now for now, _ in targets] == [600, 1200, 1800]
    for now, target in targets:
        assert now - 600 - 60 <= target - 1 <= now - 600  # sampled every tenth of the retention
    long_retention = AutoCompaction("periodic", 10 * 3600.0, now=0.0)
    hours = [
        now // 3600 for now in range(0, 15 * 3600, 60) if long_retention.tick(float(now), now + 1) is not None
    ]
    assert hours == [10, 11, 12, 13, 14], "at least once an hour"
