"""Sorting batch by batch equals sorted()."""

from hypothesis import given
from hypothesis import strategies as st

from kvstore.shared.sorting import Sorted


@given(
    runs=st.lists(st.lists(st.integers(0, 5), max_size=40), max_size=6),
    limit=st.integers(0, 12),
    descending=st.booleans(),
    run_size=st.integers(1, 9),
)
def test_equals_sorted(runs, limit, descending, run_size):
    ordered, items = Sorted(run_size, descending=descending, limit=limit), []
    for run in runs:
        added = [(key, len(items) + number) for number, key in enumerate(run)]
        items += added
        ordered.add(added[:])
        assert not 0 < limit < run_size or sum(map(len, ordered.runs)) <= limit
        assert all(len(stored) >= run_size for stored in ordered.runs[:-1])
    expected = [item for _, item in sorted(items, key=lambda pair: pair[0], reverse=descending)]
    assert list(ordered.items()) == (expected[:limit] if limit else expected)
