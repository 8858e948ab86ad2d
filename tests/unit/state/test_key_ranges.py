"""Unions of ranges, compared with a search for a key that no range covers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.state.encoding.key_ranges import KeyRanges, key_range

KEYS = st.binary(max_size=2).map(lambda raw: bytes(byte % 3 for byte in raw))
RANGES = st.one_of(
    KEYS.map(lambda key: key_range(key, b"")), st.tuples(KEYS, KEYS), KEYS.map(lambda key: (key, None))
)


def contains(bounds, key):
    start, end = bounds
    return start <= key and (end is None or key < end)


def is_covered(ranges, request):
    """The reference implementation. A gap can begin only at the request's start or at the end of a range."""
    start = request[0]
    edges = [end for _, end in ranges if end is not None and contains(request, end)]
    return all(any(contains(bounds, key) for bounds in ranges) for key in (start, *edges))


@given(st.lists(RANGES, max_size=6), RANGES)
def test_cover(ranges, request_):
    assert KeyRanges(ranges).cover(*request_) == is_covered(ranges, request_)


@pytest.mark.parametrize(
    ("granted", "asked", "allowed"),
    [
        ([(b"a", b"c"), (b"c", b"e")], (b"a", b"e"), True),
        ([(b"a", b"c"), (b"c", b"")], (b"a", b"c\0"), True),
        ([(b"a", b"\0")], (b"b", b"\0"), True),
        ([(b"a", b"")], (b"a", b"\0"), False),  # GHSA-xg4h-6gfc-h4m8: one key does not grant all later keys
        ([(b"a", b"")], (b"a", b"a\0"), True),
        ([(b"\0", b"\0")], (b"\0", b"\0"), True),
        ([(b"a", b"e")], (b"d", b"c"), True),  # an empty range that starts at a permitted key
    ],
)
def test_cover_with_ranges_of_requests_and_permissions(granted, asked, allowed):
    assert KeyRanges(key_range(*bounds) for bounds in granted).cover(*key_range(*asked)) is allowed
