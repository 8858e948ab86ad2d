"""Finds the arguments that a default record was given, so that the record can be built again with some changed.

An instance does not remember its arguments, so they are inferred by calling its constructor. A value that the
constructor produces without being given it counts as computed. An argument is lost if the constructor changes or
rejects the value that the instance has for it, as a converter from seconds to milliseconds does."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import logging
import weakref
from collections.abc import Callable, Collection, Mapping
from typing import Any

from kvstore.client.recipes import _records

Values = dict[str, Any]

log = logging.getLogger("kvstore.client.recipes.decoded")

_ABSENT = object()
_warned: weakref.WeakKeyDictionary[type, dict[str, object]] = weakref.WeakKeyDictionary()


class UnknownArguments(TypeError):
    """A computed field may depend on both a changed argument and a lost argument."""


class Arguments:
    """The arguments of a default, which is a record, a `Call`, a mapping or None.

    `changed` names the arguments that will be replaced. `given` holds the arguments, and `lost` names those for which
    `given` has only a substitute, or nothing. `key` names the setting in the warning that precedes any trial."""

    def __init__(self, default: Any, changed: Collection[str], key: str) -> None:
        self.given: Values = _records.parts(default, changed)
        self.lost: set[str] = set()
        self._key = key
        self._kind: Any = _records.class_of(default)
        self._fields = _records.fields(self._kind) if _records.is_record(self._kind) else {}
        if _is_object(default) and self._fields:
            self._warn("a given value that equals the computed one counts as computed", "...")
            self._wanted = _state(default)
            self._parts = self.given
            self._infer(changed, substitutes={})

    def merged(self, changes: Values) -> Values:
        """Returns the arguments with these changes, as copies that a constructor may modify."""
        return {**_copied(self.given), **changes}

    def build(self, changes: Values, constructor: Callable[[Values], Any]) -> Any:
        """Returns the record with these changes. Raises `UnknownArguments` if a field could be stale."""
        if self.lost and not self._try(self.given):
            self._infer(changes, substitutes=changes)
        record = constructor(self.merged(changes))
        if self.lost:
            self._check_given(changes, constructor)
        if self.lost - changes.keys():
            self._restore(record, changes, constructor)
        return record

    def filled_in(self, name: str, changes: Values, stored: Callable[[], object]) -> object:
        """Returns the value that the constructor creates for an omitted argument, or None.

        `stored` returns the value that the keys alone describe. If the constructor modifies either value, the result is
        None, because the constructor would process its own output a second time."""
        if (
            name in self.given
            or not _records.has_hooks(self._kind)
            or _records.tracks_given_fields(self._kind)
        ):
            return None
        self._warn(f"it may fill in {name}", f"..., {name}=...")
        attribute, arguments = self._attribute(name), self.given | changes
        filled = self._try(arguments).get(attribute)
        if filled is None:
            return None
        samples = [filled]
        with contextlib.suppress(ValueError):  # The keys alone may lack a required field.
            samples.append(stored())
        for sample in samples:
            if not _is_same(sample, self._try(arguments | {name: sample}).get(attribute, sample)):
                return None
        return filled

    def _warn(self, detail: str, arguments: str) -> None:
        """Logs one warning per class and field name, unless no code of the application can notice the trials."""
        name, kind, this_call = self._key.rpartition("/")[2], self._kind.__name__, object()
        # Threads may decode concurrently, and setdefault() is atomic.
        is_first = _warned.setdefault(self._kind, {}).setdefault(name, this_call) is this_call
        if is_first and _records.has_hooks(self._kind):
            log.warning(
                "the default of the setting %r is inferred by calling %s() with trial arguments (%s); "
                "to avoid that, declare the default with the factory functools.partial(%s, %s)",
                *(self._key, kind, detail, kind, arguments),
            )

    def _infer(self, changed: Collection[str], substitutes: Values) -> None:
        self.given = self._accepted(substitutes)
        state = self._try(self.given)
        if not state:
            self.lost = set(self._parts)
            return
        # If two fields can be computed from each other, the changed or earlier field is the source.
        names = [*reversed(_without(self.given, changed)), *changed]
        previous = None
        while previous is not self.given and not _records.tracks_given_fields(self._kind):
            previous = self.given
            for name in (name for name in names if name in self.given):
                fewer = _without(self.given, [name])
                if self._is_redundant(name, state, trial := self._try(fewer)):
                    self.given, state = fewer, trial
                    self._parts = _without(self._parts, [name])
        wrong = self._unreproduced(state)
        self.lost = {name for name in self._parts if self._attribute(name) in wrong}
        if hasattr(self._kind, "__dataclass_fields__"):  # An instance does not keep an InitVar.
            declared = self._kind.__dataclass_fields__.keys() - self._fields.keys()
            self.lost |= declared & _records.parameters(self._kind).keys()

    def _accepted(self, substitutes: Values) -> Values:
        """Returns as many of the default's values as the constructor accepts as arguments."""
        if self._try(self._parts):
            return self._parts
        parameters = _records.parameters(self._kind).values()
        optional = {self._attribute(each.name) for each in parameters if each.default is not each.empty}
        accepted = {
            name: substitutes.get(name, value)
            for name, value in self._parts.items()
            if self._attribute(name) not in optional
        }
        if not self._try(accepted):
            return self._parts
        for name, value in self._parts.items():
            if self._try(accepted | {name: value}):
                accepted[name] = value
        return accepted

    def _is_redundant(self, name: str, with_it: Values, without_it: Values) -> bool:
        if not without_it:
            return False
        wrong = _differences(without_it, self._wanted)
        if self._attribute(name) in wrong:
            return not _differences(with_it, without_it)  # The constructor overwrites this argument.
        return wrong <= _differences(with_it, self._wanted)

    def _unreproduced(self, state: Values) -> set[str]:
        """Returns the attributes that differ from the default's, except those that differ in every instance."""
        wrong = _differences(state, self._wanted)
        return wrong and wrong - _differences(state, self._try(self.given))

    def _check_given(self, changes: Values, constructor: Callable[[Values], Any]) -> None:
        """Rejects changes that affect a value that seems given, but may have been computed from a lost argument."""
        if _records.tracks_given_fields(self._kind):
            return
        for name in _without(self.given, changes):
            fewer = _without(self.given, [name])
            attribute, before = self._attribute(name), self._try(fewer)
            after = self._try(fewer | changes, constructor)
            if not before or not after or attribute in _differences(before, self._try(fewer)):
                continue
            without_lost = self._try(_without(fewer, self.lost)) if self.lost <= fewer.keys() else {}
            if without_lost and attribute not in _differences(before, without_lost):
                continue  # The lost arguments do not affect this field, so its value was given.
            # A key can equal the substitute for a lost argument, and still differ from that argument.
            without_replaced = self._try(_without(fewer, self.lost & changes.keys())) or before
            if attribute in _differences(before, after) | _differences(before, without_replaced):
                raise self._unknown(name)

    def _restore(self, record: Any, changes: Values, constructor: Callable[[Values], Any]) -> None:
        """Copies from the default the attributes that come from lost arguments, if the changes do not affect them."""
        before, after = self._try(self.given), _state(record)
        dependent = self._unreproduced(before)
        if other := self._try(_without(self.given, self.lost) | changes, constructor):
            dependent |= _differences(after, other) - _differences(before, self._try(self.given))
        for attribute in sorted(dependent - {self._attribute(name) for name in changes}):
            if attribute in _differences(before, after):
                raise self._unknown(attribute)
            if attribute in after and attribute in self._wanted:
                object.__setattr__(record, attribute, _copied(self._wanted[attribute]))

    def _unknown(self, name: str) -> UnknownArguments:
        kind = self._kind.__name__
        return UnknownArguments(
            f"cannot compute {kind}.{name}: the default's original value of {', '.join(sorted(self.lost))} is "
            f"unknown; declare the default with the factory functools.partial({kind}, ...)"
        )

    def _attribute(self, name: str) -> str:
        return self._fields[name].attribute if name in self._fields else name

    def _try(self, arguments: Values, constructor: Callable[[Values], Any] | None = None) -> Values:
        """Returns the attributes that these arguments produce, or no attributes if the constructor rejects them."""
        try:
            arguments = _copied(arguments)
            return _state(constructor(arguments) if constructor else _records.create(self._kind, arguments))
        except (Exception, SystemExit):  # A constructor may raise anything.
            return {}


def _without(values: Values, names: Collection[str]) -> Values:
    return {name: value for name, value in values.items() if name not in names}


def _is_object(value: object) -> bool:
    """Returns whether the value is a record whose constructor may compute attributes."""
    return _records.is_record(type(value)) and not isinstance(value, tuple | Mapping | enum.Enum)


def _has_equality(value: object) -> bool:
    return type(value).__eq__ is not object.__eq__


def _is_plain(value: Any) -> bool:
    """Returns whether the value has no `==`, and keeps its state in Python attributes."""
    kind: Any = type(value)
    is_python = kind.__new__ is object.__new__
    return is_python and not _has_equality(value) and bool(getattr(value, "__dict__", None))


def _state(record: Any) -> Values:
    """Returns the attributes of a record, including those that are not arguments."""
    names = [*getattr(record, "__dict__", ()), *getattr(record, "__struct_fields__", ())]
    names += [attribute.name for attribute in getattr(record, "__attrs_attrs__", ())]
    if dataclasses.is_dataclass(record):
        names += [field.name for field in dataclasses.fields(record)]
    for holder in ("__pydantic_extra__", "__pydantic_private__"):
        names += getattr(record, holder, None) or ()
    return {name: getattr(record, name) for name in names if hasattr(record, name)}


def _differences(first: Values, second: Values) -> set[str]:
    return {
        name for name in first | second if not _is_same(first.get(name, _ABSENT), second.get(name, _ABSENT))
    }


def _is_same(first: Any, second: Any, parents: tuple[int, ...] = ()) -> bool:
    """Compares by content, because the `==` of a record may ignore some fields or all of them."""
    if first is second or id(first) in parents:
        return True
    if type(first) is not type(second):
        return False
    parents += (id(first),)
    if _is_object(first) or _is_plain(first):
        return _is_same(_state(first), _state(second), parents)
    if isinstance(first, dict):
        return _is_same([*first.items()], [*second.items()], parents)
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(_is_same(a, b, parents) for a, b in zip(first, second))
    try:
        return bool(first == second)
    except Exception:  # An array has no truth value.
        return False


def _copied(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Copies containers and records, which a constructor may modify. Other objects keep their identity."""
    is_data = isinstance(value, dict | list | set) or (_is_object(value) and _has_equality(value))
    if id(value) in parents or not is_data:
        return value
    parents += (id(value),)
    if type(value) is dict:
        return {name: _copied(item, parents) for name, item in value.items()}
    if type(value) is list:
        return [_copied(item, parents) for item in value]
    duplicate = copy.copy(value)
    if hasattr(duplicate, "__dict__"):
        vars(duplicate).update(_copied(vars(value), parents))
    return duplicate
