"""Builds a dataclass, a pydantic model or another class from stored values. Pure.

Invariant: at any depth, a value gets its declared type, or causes an error that names its key.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import enum
import inspect
import json
import re
import types
import typing
from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from pathlib import PurePath
from typing import Any, Literal, TypeVar

from kvstore.shared.durations import parse_duration

T = TypeVar("T")

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}


@dataclasses.dataclass
class _Stored:
    """The value of a key, if it has one, and the keys below it. The functions here take this or a parsed JSON value."""

    value: bytes | None = None
    below: dict[str, _Stored] = dataclasses.field(default_factory=dict)


class _Invalid(ValueError):
    """An error that already names its key."""


def construct(kind: type[T], values: Mapping[str, bytes]) -> T:
    """Returns an instance of `kind` with these fields. Raises ValueError, TypeError or the class's own exception.

    A pydantic model validates the values itself. The fields of a dataclass, an attrs class, a NamedTuple or a TypedDict
    are converted to their annotated types. Unknown keys are ignored, so that a setting can be stored before the code
    that reads it is deployed. Any other class receives every key as a keyword argument, which is text unless the
    parameter is annotated."""
    if not _is_record(kind):
        annotations: dict[str, Any] = {}
        with contextlib.suppress(NameError):  # Such a class need not have annotations that work at run time.
            annotations = typing.get_type_hints(kind.__init__)
        return kind(
            **{key: _convert(_Stored(value), annotations.get(key, str), key) for key, value in values.items()}
        )
    root = _Stored()
    for key, value in values.items():
        node = root
        for name in key.split("/"):
            node = node.below.setdefault(name, _Stored())
        node.value = value
        root.below[key] = node  # The alias of a pydantic field may be a whole key.
    return _record(root.below, kind, "")  # type: ignore[no-any-return]


def _is_record(kind: Any) -> bool:
    marks = ("__dataclass_fields__", "__attrs_attrs__", "_fields", "__required_keys__", "model_validate")
    return any(hasattr(kind, mark) for mark in marks)


def _is_subclass(kind: Any, *bases: type) -> bool:
    origin = typing.get_origin(kind) or kind
    return isinstance(origin, type) and issubclass(origin, bases)


def _alternatives(annotation: Any) -> list[Any]:
    """Returns the types that an annotation allows, without aliases and qualifiers."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        return [kind for argument in arguments for kind in _alternatives(argument)]
    if origin in (typing.Annotated, typing.Final, typing.Required, typing.NotRequired):
        return _alternatives(arguments[0])
    if hasattr(annotation, "__supertype__"):  # NewType
        return _alternatives(annotation.__supertype__)
    if hasattr(annotation, "__value__"):  # a `type` statement
        return _alternatives(annotation.__value__[arguments] if arguments else annotation.__value__)
    return [annotation]


def _is_set(data: object, annotation: Any) -> bool:
    """Returns whether the data gives a field a value. Keys below a field count only if its type has named parts."""
    if not isinstance(data, _Stored) or data.value is not None:
        return True
    return any(_is_record(kind) or _is_subclass(kind, Mapping) for kind in _alternatives(annotation))


def _record(entries: Mapping[str, object], kind: Any, prefix: str) -> Any:
    if hasattr(kind, "model_validate"):
        return kind.model_validate(_pydantic_fields(entries, kind))
    annotations = typing.get_type_hints(kind.__init__ if hasattr(kind, "__attrs_attrs__") else kind)
    if hasattr(kind, "__required_keys__"):
        names: Iterable[str] = annotations
        if missing := sorted(kind.__required_keys__ - entries.keys()):
            raise _Invalid(f"missing value for {prefix}{missing[0]}")
    elif hasattr(kind, "__dataclass_fields__"):
        names = [field.name for field in dataclasses.fields(kind) if field.init]
    else:
        names = inspect.signature(kind).parameters
    given = [name for name in names if name in entries and _is_set(entries[name], annotations.get(name))]
    return kind(
        **{name: _convert(entries[name], annotations.get(name, Any), prefix + name) for name in given}
    )


def _convert(data: object, annotation: Any, key: str) -> object:
    """Converts data to the first type of the annotation that accepts it. An empty value is None, if allowed."""
    alternatives, reason = _alternatives(annotation), Exception("expected an empty value")
    if _is_none(data, alternatives):
        return None
    for kind in (kind for kind in alternatives if kind is not types.NoneType):
        try:
            return _parse(data, kind, key)
        except Exception as error:  # A constructor may raise anything.
            reason = error
    raise reason if isinstance(reason, _Invalid) else _Invalid(f"invalid value for {key}: {reason}")


def _is_none(data: object, alternatives: list[Any]) -> bool:
    if isinstance(data, _Stored) and data.value is not None and not data.below:
        data = (data.value if str in alternatives or bytes in alternatives else data.value.strip()) or None
    return data is None and types.NoneType in alternatives


def _parse(data: Any, kind: Any, key: str) -> object:
    origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)
    if _is_record(origin) and not _is_subclass(kind, enum.Enum):
        return _record(_record_entries(data, origin), origin, f"{key}/")
    if _is_subclass(kind, Mapping):
        key_type, value_type, *_ = (*arguments, Any, Any)
        entries = {
            _convert(_Stored(name.encode()), key_type, f"{key}/{name}"): _convert(
                item, value_type, f"{key}/{name}"
            )
            for name, item in _entries(data).items()
        }
        return (
            entries
            if isinstance(entries, origin)
            else defaultdict(None, entries)
            if origin is defaultdict
            else origin(entries)
        )
    if origin in (list, tuple, set, frozenset) or (origin is not kind and _is_subclass(kind, Iterable)):
        items = json.loads(data.value or b"") if isinstance(data, _Stored) else data
        if not isinstance(items, list):
            raise ValueError("expected a JSON array")
        if origin is not tuple or not arguments or ... in arguments:
            arguments = (arguments[:1] or (Any,)) * len(items)
        if len(arguments) != len(items):
            raise ValueError(f"expected {len(arguments)} items, not {len(items)}")
        items = [_convert(item, item_type, key) for item, item_type in zip(items, arguments)]
        return (origin if not inspect.isabstract(origin) else set if issubclass(origin, Set) else list)(items)
    if not isinstance(data, _Stored):
        return _parse_item(data, kind)
    if data.value is not None:
        return data.value if kind is bytes else _parse_text(data.value.decode(), kind)
    if kind in (Any, object):
        return _parse(data, dict, key)
    raise ValueError("expected a value, not keys below it")


def _entries(data: object) -> dict[str, object]:
    """Returns the members of a JSON object. Keys below the object's own key take precedence."""
    below: Mapping[str, object] = {}
    if isinstance(data, _Stored):
        below = data.below
        data = {} if data.below and not data.value else json.loads(data.value or b"")
    if not isinstance(data, dict):
        raise ValueError("expected a JSON object")
    for name, node in below.items():
        if isinstance(node, _Stored) and node.value is None and isinstance(data.get(name), dict):
            node = _Stored(json.dumps(data[name]).encode(), node.below)
        data[name] = node
    return data


def _record_entries(data: object, kind: Any) -> dict[str, object]:
    """Returns the fields of a nested class. A class with one field wraps a value, which need not be a JSON object."""
    try:
        return _entries(data)
    except ValueError:
        names = () if issubclass(kind, dict) else [*inspect.signature(kind).parameters]
        if len(names) != 1 or (isinstance(data, _Stored) and (data.value or b"").lstrip().startswith(b"{")):
            raise
        return {names[0]: data}


def _parse_item(item: object, kind: Any) -> object:
    """Converts a value inside JSON. A type that JSON has must be written as that type."""
    if kind in (Any, object) or type(item) is kind:
        return item
    is_mismatch = kind in (str, int, bool) or (kind is float and type(item) is not int)
    if is_mismatch or not isinstance(item, str | int | float):
        raise ValueError(f"expected items of type {getattr(kind, '__name__', kind)}")
    return str(item).encode() if kind is bytes else _parse_text(str(item), kind)


def _parse_text(text: str, kind: Any) -> object:
    if kind in (str, Any, object):
        return text
    text = text.strip()
    if kind is bool:
        return _choose(text.lower(), _BOOLEANS)
    if choices := _choices(kind):
        return _choose(text, choices)
    if kind is datetime.timedelta:
        return kind(seconds=parse_duration(text) if text[-1:].isalpha() else float(text))
    if _is_subclass(kind, re.Pattern):
        return re.compile(text)
    if not isinstance(kind, type):
        raise TypeError(f"the type {kind} is not supported")
    return getattr(kind, "fromisoformat", kind)(text)


def _choices(kind: Any) -> dict[str, object]:
    if isinstance(kind, enum.EnumMeta):
        members: list[enum.Enum] = list(kind)
        return {str(member.value): member for member in members}
    return (
        {str(choice): choice for choice in typing.get_args(kind)}
        if typing.get_origin(kind) is Literal
        else {}
    )


def _choose(text: str, choices: Mapping[str, T]) -> T:
    if text not in choices:
        raise ValueError(f"expected one of {', '.join(choices)}, not {text!r}")
    return choices[text]


def _pydantic_fields(entries: Mapping[str, object], kind: Any) -> dict[str, object]:
    """Returns the input for a pydantic model, or for a mapping or another class inside a model."""
    annotations: dict[str, Any] = defaultdict(lambda: str)
    if hasattr(kind, "model_fields"):
        for name, field in kind.model_fields.items():
            annotations[name] = annotations[field.alias or name] = field.annotation
    elif _is_record(kind):
        annotations |= typing.get_type_hints(kind)
    else:
        annotations |= dict.fromkeys(entries, (Any, *typing.get_args(kind))[-1])
    nested = tuple(f"{name}/" for name in annotations if _is_set(_Stored(), annotations[name]))
    return {
        name: _pydantic_input(data, _alternatives(annotations[name]))
        for name, data in entries.items()
        if (name in annotations or not name.startswith(nested)) and _is_set(data, annotations[name])
    }


def _pydantic_input(data: object, alternatives: list[Any]) -> object:
    """Returns a value in a form that pydantic accepts. A malformed value is passed on, so that pydantic reports it."""
    if not isinstance(data, _Stored):
        return data
    with contextlib.suppress(ValueError):
        for kind in alternatives:
            if data.below and _is_set(_Stored(), kind):
                return _pydantic_fields(_entries(data), kind)
    value = data.value or b""
    if bytes in alternatives or (text := value.decode(errors="ignore")).encode() != value:
        return value
    if any(
        kind is str or _is_subclass(kind, re.Pattern, PurePath) or hasattr(kind, "get_secret_value")
        for kind in alternatives
    ):
        return text
    if _is_none(data, alternatives):
        return None
    if text.lstrip().startswith(("[", "{")):
        with contextlib.suppress(ValueError):
            return json.loads(text)
    choices = {name: choice for kind in alternatives for name, choice in _choices(kind).items()}
    return text if Any in alternatives else choices.get(text.strip(), text.strip())
