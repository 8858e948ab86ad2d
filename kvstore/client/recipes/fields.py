"""Builds a dataclass, a pydantic model or another class from stored values. Pure."""

from __future__ import annotations

import dataclasses
import enum
import json
import types
import typing
from collections.abc import Mapping
from typing import Any, Literal, TypeVar

T = TypeVar("T")

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}


def construct(kind: type[T], values: Mapping[str, bytes]) -> T:
    """Returns an instance of `kind` with these fields. Raises ValueError, TypeError or the class's own exception.

    A pydantic model converts and validates the text itself. A dataclass's fields are converted to their annotated
    types, and unknown keys are ignored, so that a setting can be stored before the code that reads it is deployed. Any
    other class receives the text as keyword arguments."""
    if hasattr(kind, "model_validate"):
        return _validate(kind, values)  # type: ignore[no-any-return]
    if not dataclasses.is_dataclass(kind):
        return kind(**{name: value.decode() for name, value in values.items()})
    annotations, fields = typing.get_type_hints(kind), {}
    for name in (field.name for field in dataclasses.fields(kind) if field.init and field.name in values):
        try:
            fields[name] = _convert(values[name], annotations[name])
        except (ValueError, ArithmeticError) as error:
            raise ValueError(f"invalid value for {name}: {error}") from None
    return kind(**fields)


def _validate(model: Any, values: Mapping[str, bytes]) -> Any:
    annotations = {field.alias or name: field.annotation for name, field in model.model_fields.items()}
    fields: dict[str, object] = {}
    for name, value in values.items():
        alternatives = _alternatives(annotations.get(name, str))
        if bytes in alternatives or not _is_text(value):  # pydantic reports a value that is not text.
            fields[name] = value
        elif value.startswith((b"[", b"{")) and str not in alternatives:
            fields[name] = json.loads(value)
        else:
            fields[name] = value.decode()
    return model.model_validate(fields)


def _is_text(value: bytes) -> bool:
    return value.decode(errors="ignore").encode() == value


def _alternatives(annotation: Any) -> tuple[Any, ...]:
    is_union = typing.get_origin(annotation) in (typing.Union, types.UnionType)
    return typing.get_args(annotation) if is_union else (annotation,)


def _convert(value: bytes, annotation: Any) -> object:
    """Converts a value to the first type of the annotation that accepts it. An empty value is None, if allowed."""
    alternatives = _alternatives(annotation)
    if types.NoneType in alternatives and not value:
        return None
    *others, last = (kind for kind in alternatives if kind is not types.NoneType)
    for kind in others:
        try:
            return _parse(value, kind)
        except (ValueError, ArithmeticError):
            continue
    return _parse(value, last)


def _parse(value: bytes, kind: Any) -> object:
    if kind is bytes:
        return value
    text, origin = value.decode(), typing.get_origin(kind) or kind
    if kind in (str, Any):
        return text
    if kind is bool:
        return _choose(text.strip().lower(), _BOOLEANS)
    if origin is Literal:
        return _choose(text.strip(), {str(choice): choice for choice in typing.get_args(kind)})
    if isinstance(kind, enum.EnumMeta):
        members: list[enum.Enum] = list(kind)
        return _choose(text.strip(), {str(member.value): member for member in members})
    if origin in (list, tuple, set, frozenset, dict) or origin is not kind:
        return _parse_json(text, kind, origin)
    return getattr(kind, "fromisoformat", kind)(text.strip())


def _choose(text: str, choices: Mapping[str, T]) -> T:
    if text not in choices:
        raise ValueError(f"expected one of {', '.join(choices)}, not {text!r}")
    return choices[text]


def _parse_json(text: str, kind: Any, origin: Any) -> object:
    """Parses a JSON object for a mapping, and a JSON array for any other collection. Checks items of simple types."""
    parsed, is_mapping = json.loads(text), issubclass(origin, Mapping)
    if not isinstance(parsed, dict if is_mapping else list):
        raise ValueError(f"expected a JSON {'object' if is_mapping else 'array'}")
    arguments = [argument for argument in typing.get_args(kind) if argument is not ...]
    if is_mapping:
        arguments = arguments[1:]  # Only the values are checked, not the keys.
    if arguments in ([str], [int], [float], [bool]):
        allowed = (int, float) if arguments == [float] else arguments
        if any(
            type(item) not in allowed for item in (parsed.values() if isinstance(parsed, dict) else parsed)
        ):
            raise ValueError(f"expected items of type {arguments[0].__name__}")
    return origin(parsed) if origin in (tuple, set, frozenset) else parsed
