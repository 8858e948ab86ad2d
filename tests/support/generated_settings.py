"""Checks with generated classes and keys that a key changes only the setting that it names.

As a script, it checks pydantic and msgspec classes too: python generated_settings.py SEEDS

This file imports no test code, so that it also runs in an environment that has only the installed package.
"""

import dataclasses
import json
import random
import sys
from typing import NamedTuple

from typing_extensions import TypedDict

from kvstore.client.recipes.fields import construct, unknown_keys

# Each of these functions makes a class from {name: (type, default)}.


def dataclass(fields):
    return dataclasses.make_dataclass(
        "Data",
        [
            (name, kind, dataclasses.field(default_factory=constant(value)))
            for name, (kind, value) in fields.items()
        ],
    )


def named_tuple(fields):
    kind = NamedTuple("Tuple", [(name, kind) for name, (kind, _) in fields.items()])
    kind.__new__.__defaults__ = tuple(value for _, value in fields.values())
    return kind


def attrs_class(fields):
    import attrs

    return attrs.make_class(
        "Attrs",
        {name: attrs.field(type=kind, factory=constant(value)) for name, (kind, value) in fields.items()},
    )


def model(fields):
    import pydantic

    return pydantic.create_model("Model", **fields)


def struct(fields):
    import msgspec

    return msgspec.defstruct(
        "Struct",
        [
            (name, kind, msgspec.field(default_factory=constant(value)))
            for name, (kind, value) in fields.items()
        ],
    )


def constant(value):
    return lambda: value


class Shape:
    """A random type. A document describes a value of that type as nested dicts of integers."""

    def __init__(self, rng, depth, makers, form=None):
        self.form = form or (rng.choice(["record", "record", "typed dict", "dict"]) if depth else "int")
        self.parts = {}
        if self.form == "int":
            self.kind = int
        elif self.form == "dict":
            part = Shape(rng, rng.randrange(depth), makers)
            self.parts, self.kind = dict.fromkeys("ab", part), dict[str, part.kind]
        else:
            self.parts = {name: Shape(rng, rng.randrange(depth), makers) for name in "ab"}
            kinds = {
                name: part.kind | None if rng.random() < 0.3 else part.kind
                for name, part in self.parts.items()
            }
            self.defaults = self.document(rng)
            fields = {
                name: (kinds[name], part.value(self.defaults[name])) for name, part in self.parts.items()
            }
            self.kind = rng.choice(makers)(fields) if self.form == "record" else TypedDict("Typed", kinds)

    def document(self, rng):
        return {name: part.document(rng) for name, part in self.parts.items()} or rng.randrange(10**6)

    def value(self, document):
        if self.form == "int":
            return document
        parts = {name: part.value(document[name]) for name, part in self.parts.items()}
        return self.kind(**parts) if self.form == "record" else parts

    def change(self, rng, document, key, values, unknown):
        """Changes random settings of the document, and adds the keys for those changes, and some unknown keys."""
        if self.form != "dict" and rng.random() < 0.3:
            unknown[f"{key}typo"] = b"1"
        members = {}
        for name, part in self.parts.items():
            if part.form != "int":
                part.change(rng, document[name], f"{key}{name}/", values, unknown)
            elif rng.random() < 0.4:
                document[name] = rng.randrange(10**6)
                if key and self.form != "dict" and rng.random() < 0.3:
                    members[name] = document[name]
                else:
                    values[key + name] = b"%d" % document[name]
            elif rng.random() < 0.2:
                unknown[f"{key}{name}/below"] = b"1"
        if members:
            values[key.removesuffix("/")] = json.dumps(members).encode()


def check(seeds, makers):
    for seed in range(seeds):
        rng = random.Random(seed)
        shape = Shape(rng, 4, makers, "record")
        for _ in range(4):
            document, values, unknown = json.loads(json.dumps(shape.defaults)), {}, {}
            shape.change(rng, document, "", values, unknown)
            keys = dict(rng.sample([*(values | unknown).items()], len(values | unknown)))
            assert construct(shape.kind, keys) == shape.value(document), (seed, keys)
            assert sorted(unknown_keys(shape.kind, keys)) == sorted(unknown), (seed, keys)


if __name__ == "__main__":
    check(int(sys.argv[1]), [model])
    check(int(sys.argv[1]), [model, dataclass])
    check(int(sys.argv[1]), [struct, dataclass, named_tuple])
