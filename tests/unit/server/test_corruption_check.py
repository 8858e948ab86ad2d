"""Tests the detection of corrupt members, and the incremental computation of the checksum."""

import pytest

from kvstore import errors
from kvstore.member.server import corruption_check
from kvstore.member.server.corruption_check import UNKNOWN_MEMBER, compute_hash, corrupt_members
from kvstore.member.state.mvcc.kv_hash import KvHash, hash_versions
from kvstore.shared.scheduler import run_to_end
from tests.unit.state.harness import Replica, hash_kv


@pytest.fixture
def replica(tmp_path):
    return Replica(str(tmp_path))


def hashes(*values, points=()):
    """Returns the hashes of members 1, 2 and so on. `points` are their compaction revisions."""
    revisions = points or (5,) * len(values)
    return {
        n + 1: KvHash(value, point, 9) for n, (value, point) in enumerate(zip(values, revisions, strict=True))
    }


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ({}, []),
        (hashes(7), []),
        (hashes(7, 7, 7), []),
        (hashes(7, 8, 7), [2]),
        (hashes(8, 7, 7), [1]),
        (hashes(7, 8), [UNKNOWN_MEMBER]),
        (hashes(6, 7, 8), [UNKNOWN_MEMBER]),
        (hashes(7, 7, 7, 8, 9), [4, 5]),
        (hashes(7, 8, 7, points=(5, 4, 5)), []),  # different compaction revisions are not comparable
        (hashes(7, 8, 8, points=(4, 5, 5)), []),
        (hashes(6, 7, 8, 7, points=(4, 5, 5, 5)), [UNKNOWN_MEMBER]),  # two of four are no quorum
        (hashes(6, 7, 8, 7, 7, points=(4, 5, 5, 5, 5)), [3]),
    ],
)
def test_corrupt_members(found, expected):
    assert corrupt_members(found, voters=found.keys()) == expected


def test_only_the_hashes_of_voters_form_the_quorum():
    assert corrupt_members(hashes(8, 7, 7, 8, 8), voters=(1, 2, 3)) == [1, 4, 5]
    assert corrupt_members(hashes(7, 8, 7, 7), voters=(1, 2)) == [UNKNOWN_MEMBER]
    assert corrupt_members(hashes(7, 8), voters=(1, 5, 6)) == [], "one voter is no quorum"


def test_a_checksum_is_complete_though_its_revision_is_compacted_meanwhile(replica, monkeypatch):
    for number in range(20):
        replica.put(b"k", b"v%d" % number)
    latest_hash, revision_5_hash = hash_kv(replica.machine), hash_kv(replica.machine, 5)
    replica.machine.scheduler.budget.items = 3
    latest_job, revision_5_job = (hash_versions(replica.machine.keyspace, revision) for revision in (0, 5))
    next(latest_job)
    next(revision_5_job)
    replica.compact(10)
    replica.machine.flush()
    replica.turns()
    assert (run_to_end(latest_job), run_to_end(revision_5_job)) == (latest_hash, revision_5_hash)
    with pytest.raises(errors.Compacted):
        run_to_end(hash_versions(replica.machine.keyspace, 5))
    with pytest.raises(errors.FutureRevision):
        run_to_end(hash_versions(replica.machine.keyspace, 1000))


def test_a_checksum_that_cannot_be_computed_is_none(replica, monkeypatch):
    """The cluster-wide check needs a result in any case, because the next check starts only after this one has
    finished.
    """

    def broken(*_):
        yield
        raise KeyError("nobody expects it")

    monkeypatch.setattr(corruption_check, "hash_versions", broken)
    results = []
    compute_hash(replica.machine, 0, results.append)
    assert results == [None]
