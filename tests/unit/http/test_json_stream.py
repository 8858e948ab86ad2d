"""JSON objects in a body that arrives in fragments."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.member.http.json_mapping import BadRequest
from kvstore.member.http.json_stream import JsonObjects, TooLarge

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(st.sampled_from('a"\\{}[]é \n'), max_size=6),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=8,
)
OBJECTS = st.lists(st.dictionaries(st.text(max_size=3), VALUES, max_size=3), max_size=4)


@given(OBJECTS, st.sampled_from(["", "\n", " \r\n\t"]), st.integers(1, 7))
def test_any_fragmentation(values, separator, size):
    body = (separator.join(map(json.dumps, values)) + separator).encode()
    objects, parsed = JsonObjects(1 << 20), list[bytes]()
    for start in range(0, len(body), size):
        parsed += objects.feed(body[start : start + size])
    objects.end()
    assert [json.loads(text) for text in parsed] == values


def test_object_is_returned_with_its_last_byte():
    objects = JsonObjects(100)
    assert objects.feed(b'{"a":"}\\"') == []
    assert objects.feed(b'"}') == [b'{"a":"}\\""}']


@pytest.mark.parametrize("body", [b"bad", b"[1]", b"null", b'{} "x"', b"{},{}"])
def test_other_json_values_are_refused(body):
    with pytest.raises(BadRequest, match="a request begins with"):
        JsonObjects(100).feed(body)


def test_size_limit_applies_to_each_object():
    objects = JsonObjects(10)
    assert len(objects.feed(b'{"a":1}' * 1000)) == 1000
    with pytest.raises(TooLarge):
        objects.feed(b'{"a":"long"}')
    with pytest.raises(TooLarge):
        JsonObjects(10).feed(b'{"a":"not even whole')
