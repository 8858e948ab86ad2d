"""Snapshots of views, and their conversion into dataclasses."""

import datetime
import enum
import re
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from typing import Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import KeyValue, ViewSnapshot
from kvstore.client.recipes.fields import construct

KEYS = st.integers(0, 40).map(str)
CHANGES = st.dictionaries(KEYS, st.none() | st.binary(max_size=1), max_size=4)


@given(st.lists(st.tuples(CHANGES, st.booleans()), max_size=30))
def test_each_snapshot_keeps_the_content_of_its_revision(steps):
    model = {str(key): b"" for key in range(30)}
    snapshot = ViewSnapshot(0, 0, {key: KeyValue(key.encode(), b"") for key in model})
    history = []
    for revision, (changes, is_iterated) in enumerate(steps):
        entries = {
            key: None if value is None else KeyValue(key.encode(), value) for key, value in changes.items()
        }
        snapshot = snapshot._advanced(revision, entries)
        model = {key: value for key, value in (model | changes).items() if value is not None}
        history.append((snapshot, model))
        if is_iterated:  # This caches the merged keys, which the next snapshot builds on.
            assert len(snapshot) == len(model)
    for snapshot, model in history:
        assert [snapshot.get(str(key)) for key in range(41)] == [model.get(str(key)) for key in range(41)]
        assert dict(snapshot) == model


class Level(enum.Enum):
    LOW = 1


def convert(annotation, value):
    return construct(make_dataclass("Settings", [("name", annotation)]), {"name": value}).name


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (str, b" 010 ", " 010 "),
        (bytes, b"\xff", b"\xff"),
        (int, b"4\n", 4),
        (float, b"0.5", 0.5),
        (bool, b"False", False),
        (bool, b"on", True),
        (int | None, b"", None),
        (int | str, b"auto", "auto"),
        (Literal["fast", "safe"], b"safe", "safe"),
        (Level, b"1", Level.LOW),
        (Path, b"/var", Path("/var")),
        (datetime.date, b"2030-01-02", datetime.date(2030, 1, 2)),
        (list[str], b'["a"]', ["a"]),
        (tuple[int, ...], b"[1, 2]", (1, 2)),
        (dict[str, float], b'{"a": 1}', {"a": 1}),
    ],
)
def test_values_are_converted_to_the_type_of_their_field(annotation, value, expected):
    assert convert(annotation, value) == expected


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (int, b"many", "'many'"),
        (bool, b"maybe", "expected one of true, yes"),
        (Literal["fast", "safe"], b"slow", "expected one of fast, safe, not 'slow'"),
        (list[str], b'"abc"', "expected a JSON array"),
        (list[int], b'["a"]', "expected int, not a quoted JSON string"),
        (str, b"\xff", "can't decode"),
    ],
)
def test_invalid_value_names_its_field(annotation, value, reason):
    with pytest.raises(ValueError, match=f"invalid value for name: .*{re.escape(reason)}"):
        convert(annotation, value)


def test_missing_keys_take_defaults_and_unknown_keys_are_ignored():
    @dataclass
    class Settings:
        hosts: list[str] = field(default_factory=list)

    assert construct(Settings, {"future": b"1"}) == Settings()
