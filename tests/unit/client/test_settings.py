"""Snapshots of views, and their conversion into dataclasses."""

import datetime
import enum
import re
import sys
import types
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from typing import Literal, TypeVar

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import Decoded, KeyValue, ViewSnapshot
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


T = TypeVar("T")

CLASSES = """
import dataclasses, pathlib, typing
from typing import NamedTuple, NotRequired, TypedDict

@dataclasses.dataclass
class Base:
    class Pool(NamedTuple):
        size: int = 1
        log: {0} = None

    workers: int = 1
    pool: Pool = Pool(2)
    limit: typing.ClassVar[int] = 0

@dataclasses.dataclass
class Data(Base):
    log: {0} = None

@dataclasses.dataclass
class Outer:
    instance: Data = dataclasses.field(default_factory=lambda: Data(2))
    factory: Data = dataclasses.field(default_factory=Data)

class Named(NamedTuple):
    workers: int = 1
    log: {0} = None

class Typed(TypedDict):
    workers: int
    log: NotRequired[{0}]

class Plain:
    def __init__(self, workers: int = 1, path: pathlib.Path = None, log: {0} = None):
        self.workers, self.path, self.log = workers, path, log
"""
POSTPONED = "from __future__ import annotations"


@pytest.fixture(
    params=[
        ("", "'Logger | None'"),
        ("", "list['Logger']"),
        (POSTPONED, "Logger | None"),
        (POSTPONED, "pathlib.Logger"),
        ("", "Logger | None"),
        ("", "list[Logger]"),
        ("", "pathlib.Logger"),
    ],
    ids=str,
)
def module(request, monkeypatch):
    header, annotation = request.param
    module = types.ModuleType("application")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(header + CLASSES.format(annotation), vars(module))
    return module


def test_an_unresolved_annotation_leaves_the_other_fields_converted(module):
    for kind in module.Data, module.Named, module.Plain:
        settings = construct(kind, {"workers": b"4"})
        assert (settings.workers, settings.log) == (4, None)
    assert construct(module.Typed, {"workers": b"4"}) == {"workers": 4}


def test_an_unresolved_annotation_leaves_nested_fields_converted(module):
    settings = construct(module.Outer, {"instance/pool/size": b"3", "factory/workers": b"4"})
    assert settings == module.Outer(module.Data(2, module.Base.Pool(3)), module.Data(4))


@pytest.mark.parametrize("key", ["log", "log/level"])
def test_a_key_for_an_unresolved_field_of_a_record_is_an_error(module, key):
    with pytest.raises(ValueError, match=r"cannot convert log, because its annotation .*Logger"):
        construct(module.Data, {key: b"debug"})


def test_a_key_for_an_unresolved_parameter_of_a_plain_class_is_an_error(module):
    assert construct(module.Plain, {"path": b"/srv"}).path.name == "srv"
    with pytest.raises(ValueError, match=r"cannot convert log, because its annotation .*Logger"):
        construct(module.Plain, {"log": b"4"})


@dataclass
class Box[T]:
    workers: int = 1
    item: T | None = None


def decoded(decoder, key):
    snapshot = ViewSnapshot(1, 1, {key: KeyValue(key.encode(), b"4")})
    return Decoded(decoder, "", lambda: snapshot, tuple, list).get()


def test_a_generic_dataclass_is_built_from_its_fields():
    assert decoded(Box[int], "workers") == Box(4)
    with pytest.raises(ValueError, match="invalid value for item: the type T is not supported"):
        decoded(Box[int], "item")


def test_another_generic_class_still_receives_the_snapshot():
    assert decoded(dict[str, bytes], "workers") == {"workers": b"4"}
