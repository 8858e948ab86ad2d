"""At any depth, a setting gets its declared type, or an error that names its key."""

import json
import random
from dataclasses import make_dataclass
from datetime import timedelta
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple, NewType, TypedDict

import attrs
import pytest

from kvstore.client.recipes.fields import construct
from tests.support.depth import scaled

LEAVES = [
    (bool, False, False),
    (float, 2, 2.0),
    (NewType("Port", int), 80, 80),
    (Annotated[int, "note"], 7, 7),
    (Literal[1, 2], 2, 2),
    (Decimal, "0.10", Decimal("0.10")),
    (timedelta, "1m30s", timedelta(seconds=90)),
]
"""Types, each with a JSON value and what that value becomes."""
RECORDS = [
    lambda fields: make_dataclass("Record", fields.items()),
    lambda fields: NamedTuple("Record", fields.items()),
    lambda fields: TypedDict("Record", fields),
    lambda fields: attrs.make_class(
        "Record", {name: attrs.field(type=kind) for name, kind in fields.items()}
    ),
]


def generate(rng, depth, shape=None):
    """Returns a random nested type, a JSON value, and what that value becomes."""
    if not depth:
        return rng.choice(LEAVES)
    (a, json_a, value_a), (b, json_b, value_b) = (generate(rng, rng.randrange(depth)) for _ in range(2))
    record = rng.choice(RECORDS)({"a": a, "b": b})
    shapes = {
        "record": (record, {"a": json_a, "b": json_b}, record(a=value_a, b=value_b)),
        "dict": (dict[int, a], {"7": json_a}, {7: value_a}),
        "list": (list[a | None], [json_a, None], [value_a, None]),
        "tuple": (tuple[a, b], [json_a, json_b], (value_a, value_b)),
    }
    return shapes[shape or rng.choice([*shapes])]


def stored(rng, document, prefix=""):
    """Yields keys and values. An object is stored either as JSON or as one key for each member."""
    for name, value in document.items():
        if isinstance(value, dict) and rng.random() < 0.5:
            yield from stored(rng, value, f"{prefix}{name}/")
        else:
            yield prefix + name, f"{value if isinstance(value, str) else json.dumps(value)}\n".encode()


def test_generated_settings_get_their_types_and_a_typo_names_its_key():
    for seed in range(scaled(60)):
        rng = random.Random(seed)
        kind, document, expected = generate(rng, 4, "record")
        values = dict(stored(rng, document))
        assert repr(construct(kind, values)) == repr(expected), seed
        for key in values:
            with pytest.raises(ValueError, match=f"invalid value for {key}:"):
                construct(kind, values | {key: b"typo"})


def test_a_key_overrides_a_member_of_its_parent_and_keys_below_a_number_are_ignored():
    kind = make_dataclass("Settings", [("limits", dict[str, dict[str, int]]), ("size", int, 1)])
    values = {"limits": b'{"web": {"a": 1, "b": 2}}', "limits/web/b": b"3", "size/old": b"9"}
    assert construct(kind, values) == kind({"web": {"a": 1, "b": 3}})


def test_a_plain_class_gets_text_unless_it_declares_a_type():
    url = make_dataclass("Url", [("text", str)])

    class Settings:
        def __init__(self, name, debug: bool, home: url):
            self.values = name, debug, home

    assert construct(Settings, {"name": b"1", "debug": b"false", "home": b"/"}).values == (
        "1",
        False,
        url("/"),
    )
