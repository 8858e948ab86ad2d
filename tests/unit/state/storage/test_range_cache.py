"""Ranges that are read repeatedly are served from memory, and are never stale."""

import random
from typing import Any, cast

import pytest

from kvstore.member.state.encoding.key_ranges import Bounds
from kvstore.member.state.storage.range_cache import CACHE_BYTES, Pairs, RangeCache
from tests.unit.state.harness import Model, Replica

UNBOUNDED = Bounds(1 << 40, 1 << 40)


def pairs(count, size=1, first=0):
    result = Pairs([], [], None)
    result.extend([b"%04d" % number for number in range(first, first + count)], [bytes(size)] * count)
    return result


def cache_with(start, end, cached_pairs):
    cache = RangeCache()
    for _ in range(2):
        cache.offer(start, end, cached_pairs)
    return cache


@pytest.mark.parametrize(
    ("start", "end", "limit", "bounds"),
    [
        (b"0000", b"0101", 0, UNBOUNDED),
        (b"0000", None, 0, UNBOUNDED),
        (b"0090", b"9", 11, UNBOUNDED),
        (b"0100", b"0200", 0, UNBOUNDED),
        (b"0000", b"0100", 0, Bounds(99, 1 << 20)),
        (b"0000", b"0100", 0, Bounds(1 << 20, 50)),
    ],
)
def test_ranges_beyond_the_cached_keys_or_the_bounds_are_misses(start, end, limit, bounds):
    assert cache_with(b"0000", b"0100", pairs(100)).find(start, end, limit, bounds) is None


def test_one_pass_through_a_large_store_evicts_nothing():
    cache = cache_with(b"0000", b"0100", pairs(100))
    for number in range(100, 9_000, 100):
        cache.offer(b"%04d" % number, b"%04d" % (number + 100), pairs(100, 10_000, number))
    assert cache.find(b"0000", b"0100", 0, UNBOUNDED) is not None


def test_memory_is_bounded_and_the_most_recently_used_stay():
    cache, size = cache_with(b"0000", b"0100", pairs(100)), CACHE_BYTES // 400
    for number in range(100, 2_000, 100):
        for _ in range(2):
            cache.offer(b"%04d" % number, b"%04d" % (number + 100), pairs(100, size, number))
        assert cache.find(b"0000", b"0100", 0, UNBOUNDED) is not None
    lookups = [
        cache.find(b"%04d" % number, b"%04d" % (number + 1), 0, UNBOUNDED)
        for number in range(100, 2_000, 100)
    ]
    assert [cached is not None for cached in lookups] == [False] * 16 + [True] * 3


@pytest.mark.slow
def test_cached_ranges_are_never_stale(tmp_path):
    """Random writes, deletes and commits between ranges that are read again and again."""
    rng = random.Random(7)
    replica, model = Replica(str(tmp_path)), Model()
    keys = [b"k%02d" % number for number in range(99)]
    store, hits = cast(Any, replica.machine.keyspace).store, 0
    for _ in range(3_000):
        match rng.randrange(10):
            case 0 | 1:
                key, value = rng.choice(keys), rng.randbytes(3)
                model.write({key: (value, 0)}, set())
                replica.put(key, value)
            case 2:
                key = rng.choice(keys)
                model.write({}, {key} & model.now.keys())
                replica.delete(key)
            case 3 if rng.random() < 0.3:
                replica.machine.flush()
            case _:
                start, end = rng.choice([(b"k", b"l"), (b"k20", b"k80"), (b"k30", b"\0"), (b"k31", b"k99")])
                limit = rng.choice([0, 0, 25, 60])
                hits += store._cache.find(start, None if end == b"\0" else end, limit, UNBOUNDED) is not None
                response, expected = replica.range(start, end, limit=limit), model.within(start, end)
                assert list(response.kvs) == (expected[:limit] if limit else expected)
                assert (response.count, response.more) == (len(expected), 0 < limit < len(expected))
    assert hits > 500
    replica.machine.abandon()
