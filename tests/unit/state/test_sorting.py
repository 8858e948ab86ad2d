"""Sorting batch by batch equals sorted()."""

from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.sorting import Sorted


@given(
    runs=st.lists(st.lists(st.integers(0, 5), max_size=40), max_size=6),
    limit=st.integers(0, 12),
    descending=st.booleans(),
    run_size=st.integers(1, 9),
)
def test_equals_sorted(runs, limit, descending, run_size):
    sorter, items = Sorted(run_size, descending=descending, limit=limit), []
    for run in runs:
        pairs = [(key, len(items) + number) for number, key in enumerate(run)]
        items += pairs
        sorter.add(pairs[:])
        assert not 0 < limit < run_size or sum(map(len, sorter.runs)) <= limit
        assert all(len(sorted_run) >= run_size for sorted_run in sorter.runs[:-1])
    expected = [item for _, item in sorted(items, key=lambda pair: pair[0], reverse=descending)]
    assert list(sorter.items()) == (expected[:limit] if limit else expected)
