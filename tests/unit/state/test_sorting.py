"""Sorting piece by piece equals sorting at once."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.state import sorting
from kvstore.member.state.sorting import Sorted


@given(
    runs=st.lists(st.lists(st.integers(0, 5), max_size=8), max_size=6),
    limit=st.integers(0, 12),
    descending=st.booleans(),
    at_once=st.integers(1, 9),
)
def test_equals_sorted(runs, limit, descending, at_once):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(sorting, "MERGED_AT_ONCE", at_once)
        patched.setattr(sorting, "RUN_MIN", at_once + 1)
        patched.setattr(sorting, "INSERTED_MAX", 3)
        found, items = Sorted(descending=descending, limit=limit), list[tuple[int, int]]()
        for run in runs:
            added = [(key, len(items) + number) for number, key in enumerate(run)]
            items += added
            found.add(added[:])
            assert not 0 < limit <= at_once or sum(map(len, found.runs)) <= limit
            assert all(len(each) > at_once for each in found.runs[:-1])
        wanted = [item for _, item in sorted(items, key=lambda each: each[0], reverse=descending)]
        pieces = list(found.pieces())
    assert [item for piece in pieces for item in piece] == (wanted[:limit] if limit else wanted)
    assert all(len(piece) <= at_once for piece in pieces)
