"""Tests the meaning of --at when the store is idle, the archive is down, or a clock jumps."""

import random

import pytest

from kvstore.backup.archive import NotArchived
from kvstore.backup.point_in_time import Moment, replayed
from kvstore.member.archive.stores import StoreFailed
from kvstore.member.commands import Kind
from kvstore.pb.etcdserverpb_pb2 import PutRequest, TxnRequest
from tests.unit.archive.world import World, state_of

MINUTE_MS, HOUR_MS = 60_000, 3_600_000


@pytest.fixture
def cluster(tmp_path):
    with World(tmp_path, random.Random(1)).running() as world:
        cluster = world.start(retention_s=7200.0)
        put(cluster, "")  # Like a member's first entries, this changes no key.
        cluster.settle()
        yield cluster


def put(cluster, key, **options):
    """Writes a key, lets a minute pass, and returns the wall-clock time in the middle of that minute. An empty key
    writes an entry that changes nothing.
    """
    cluster.write((Kind.PUT, PutRequest(key=key.encode())) if key else (Kind.TXN, TxnRequest()), **options)
    cluster.world.now_ms += MINUTE_MS
    return cluster.wall_ms - MINUTE_MS // 2


def keys_at(cluster, at_ms):
    cluster.settle()
    moment = Moment(cluster.world.archive(), at_ms=at_ms)
    with replayed(moment, str(cluster.directory), lambda done, whole: None) as (machine, _):
        return "".join(key.decode() for key, *_ in state_of(machine).keys)


def test_an_idle_period_is_inside_the_archive_but_the_future_is_not(cluster):
    assert keys_at(cluster, put(cluster, "a")) == "a"
    with pytest.raises(NotArchived, match="omit --at"):
        keys_at(cluster, cluster.wall_ms + HOUR_MS)


@pytest.mark.parametrize("seed", range(3))
def test_the_time_of_a_write_selects_the_state_before_it(cluster, seed):
    rng, times = random.Random(seed), []
    for key in "abcd":
        cluster.write((Kind.PUT, PutRequest(key=key.encode())))
        times.append(cluster.written_at[cluster.index])
        cluster.world.now_ms += rng.choice([0, 700, MINUTE_MS])
        rng.choice([cluster.upload, cluster.settle, cluster.elect, cluster.tick])()
    assert [keys_at(cluster, at_ms) for at_ms in times] == ["", "a", "ab", "abc"]
    assert [keys_at(cluster, at_ms + 1) for at_ms in times] == ["a", "ab", "abc", "abcd"]


def test_writes_during_an_outage_with_restarts_keep_their_times(cluster):
    def fail(verb, path):
        raise StoreFailed("the disk is not mounted")

    original_hook, cluster.world.store.before_request = cluster.world.store.before_request, fail
    times = []
    for key in "abc":
        cluster.elect(restart=True)
        times.append(put(cluster, key))
        cluster.upload()
    cluster.world.store.before_request = original_hook
    assert [keys_at(cluster, at_ms) for at_ms in times] == ["a", "ab", "abc"]


@pytest.mark.parametrize("skew_ms", [HOUR_MS, -HOUR_MS, None])
def test_the_clock_of_the_member_that_received_a_write_does_not_matter(cluster, skew_ms):
    times = [put(cluster, "a"), put(cluster, "b", author_skew_ms=skew_ms), put(cluster, "c")]
    assert [keys_at(cluster, at_ms) for at_ms in times] == ["a", "ab", "abc"]


@pytest.mark.parametrize("with_election", [False, True])
def test_a_time_that_the_clock_skipped_is_rejected(cluster, with_election):
    before = put(cluster, "a")
    put(cluster, "b")
    cluster.offset_ms = HOUR_MS
    if with_election:
        cluster.elect()
    after = put(cluster, "c")
    assert (keys_at(cluster, before), keys_at(cluster, after)) == ("a", "abc")
    with pytest.raises(NotArchived, match=r"cannot determine .* --position"):
        keys_at(cluster, after - HOUR_MS)


@pytest.mark.parametrize("with_restart", [False, True])
def test_a_clock_that_was_ahead_for_a_while_makes_only_that_period_unrestorable(cluster, with_restart):
    times = []
    for key, offset_ms in zip("abcde", (0, 0, HOUR_MS, 0, 0)):
        cluster.offset_ms = offset_ms
        if with_restart:
            cluster.elect(restart=True)
        times.append(put(cluster, key) - offset_ms)
    assert (keys_at(cluster, times[0]), keys_at(cluster, times[3])) == ("a", "abcd")
    with pytest.raises(NotArchived, match="cannot determine"):
        keys_at(cluster, times[2])


def test_a_time_that_occurred_twice_is_rejected_with_both_positions(cluster):
    first = put(cluster, "a")
    ambiguous = put(cluster, "b")
    put(cluster, "c")
    cluster.offset_ms = -2 * MINUTE_MS
    for key in "def":
        last = put(cluster, key)
    assert (keys_at(cluster, first), keys_at(cluster, last)) == ("a", "abcdef")
    with pytest.raises(NotArchived, match=r"--position \S+ or --position"):
        keys_at(cluster, ambiguous)


def test_a_clock_that_jumps_ahead_expires_nothing(cluster):
    at_ms = put(cluster, "a")
    put(cluster, "b")
    cluster.settle()
    cluster.archiver.maintenance.base_from = 0
    cluster.maintain("take_base")
    cluster.offset_ms = 9000 * HOUR_MS
    put(cluster, "c")
    cluster.settle()
    cluster.maintain("inspect", "tidy")
    assert keys_at(cluster, at_ms) == "a"
