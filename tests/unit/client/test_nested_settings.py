"""At any depth, a setting gets its declared type, or an error that names its key. A key changes only the setting
that it names."""

import json
import random
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import timedelta
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, Required, TypedDict

import attrs
import pytest

from kvstore.client.recipes.fields import construct
from tests.support import computed_settings, generated_settings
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


def test_generated_keys_change_only_the_settings_that_they_name():
    makers = [generated_settings.dataclass, generated_settings.named_tuple, generated_settings.attrs_class]
    generated_settings.check(scaled(60), makers)


@dataclass(frozen=True)
class Database:
    host: str = "localhost"
    port: int = 5432


@dataclass(frozen=True)
class Replica(Database):
    lag_s: int = 0


@dataclass(frozen=True)
class Cache:
    port: int = 6379
    size: int = 1


@pytest.mark.parametrize(
    ("annotation", "default", "values", "expected"),
    [
        (Database | None, None, {"x/prot": b"1"}, None),
        (Database | None, Database("a"), {"x": b"", "x/prot": b"1"}, None),
        (Database, Replica("a", lag_s=3), {"x/port": b"1"}, Replica("a", 1, 3)),
        (Database | Cache, Cache(size=9), {"x/port": b"1"}, Cache(1, 9)),
        (Database | Cache, Database("a"), {"x/size": b"2"}, Cache(size=2)),
        (Database | Cache, Database("a"), {"x": b'{"port": 1}'}, Database(port=1)),
        (dict[str, int], {"a": 1}, {"x": b'{"b": 2}', "x/c": b"3"}, {"b": 2, "c": 3}),
        (
            dict[int, Database],
            {7: Database("a")},
            {"x/7/port": b"1", "x/8/prot": b"1"},
            {7: Database("a", 1)},
        ),
        (dict[str, Any], {"a": {"b": 1}}, {"x/a/c": b"2"}, {"a": {"b": 1, "c": "2"}}),
    ],
)
def test_defaults_of_unions_subclasses_and_mappings(annotation, default, values, expected):
    kind = make_dataclass("Settings", [("x", annotation, field(default_factory=lambda: default))])
    before = repr(default)
    assert construct(kind, values).x == expected
    assert repr(default) == before


def test_a_default_factory_that_fails_is_not_needed_if_the_keys_set_the_field():
    kind = make_dataclass("Settings", [("x", Database, field(default_factory=lambda: {}["HOST"]))])
    assert construct(kind, {"x/host": b"a"}).x == Database("a")


def test_qualifiers_of_a_typed_dict_apply_in_postponed_annotations():
    class Base(TypedDict, total=False):
        host: Required[str]

    class Settings(Base):
        port: Annotated[NotRequired[int], "note"]

    assert construct(Settings, {"host": b"a"}) == {"host": "a"}
    with pytest.raises(ValueError, match="missing value for host"):
        construct(Settings, {"port": b"1"})


@pytest.mark.slow
def test_generated_classes_are_built_as_their_constructors_build_them():
    computed_settings.check(scaled(60), [computed_settings.dataclass, computed_settings.attrs_class])


@attrs.frozen
class Cluster:
    name: str
    hosts: str = attrs.field(default="a,b", converter=lambda text: text.split(","))
    title: str = attrs.Factory(lambda self: self.name.upper(), takes_self=True)
    lock: object = attrs.field(init=False, factory=object, eq=False)


@dataclass
class Search:
    name: str = "a"
    path: list[str] = field(default_factory=list)

    def __post_init__(self):
        self.path.append(self.name)


@pytest.mark.parametrize(
    ("factory", "expected"),
    [
        (partial(Cluster, "old"), Cluster("new")),
        (partial(Cluster, "old", "c,d", "OLD"), Cluster("new", "c,d", "OLD")),
        (partial(Search, "old"), Search("new")),
        (partial(Search, path=["first"]), Search("new", ["first"])),
    ],
)
def test_constructors_that_reject_their_own_values_or_modify_arguments(factory, expected):
    kind = make_dataclass("Settings", [("x", type(expected), field(default_factory=factory))])
    for _ in range(2):
        assert construct(kind, {"x/name": b"new"}).x == expected


def test_a_computed_object_without_equality_is_rebuilt_and_a_given_one_is_kept():
    class Pool:
        def __init__(self, host):
            self.host = host

    @attrs.frozen
    class Server:
        host: str
        pool: Pool = attrs.Factory(lambda self: Pool(self.host), takes_self=True)

    given = Pool("other")
    x, y = (field(default_factory=partial(Server, *arguments)) for arguments in (["a"], ["a", given]))
    kind = make_dataclass("Settings", [("x", Server, x), ("y", Server, y)])
    settings = construct(kind, {"x/host": b"b", "y/host": b"b"})
    assert (settings.x.pool.host, settings.y.pool) == ("b", given)


def test_a_field_that_needs_an_unknown_init_var_is_an_error():
    @dataclass
    class Site:
        host: str = "a"
        url: str = ""
        scheme: InitVar[str] = "http"

        def __post_init__(self, scheme):
            self.url = self.url or f"{scheme}://{self.host}"

    def url(factory):
        kind = make_dataclass("Settings", [("x", Site, field(default_factory=factory))])
        return construct(kind, {"x/host": b"b"}).x.url

    assert url(partial(Site, scheme="https")) == "https://b"
    with pytest.raises(TypeError, match=r"functools\.partial\(Site, "):
        url(lambda: Site(scheme="https"))


def test_the_error_for_a_quoted_number_mentions_the_quotes():
    with pytest.raises(ValueError, match="x/port: expected int, not a quoted JSON string"):
        construct(make_dataclass("Settings", [("x", Database)]), {"x": b'{"port": "6432"}'})


@dataclass(frozen=True)
class Pool:
    size: int = 1
    max_size: int = 0

    def __post_init__(self):
        object.__setattr__(self, "max_size", self.max_size or 2 * self.size)


@pytest.mark.parametrize("annotation", [Pool, Pool | None, Pool | Cache])
@pytest.mark.parametrize("default", [Pool(), Pool(5), Pool(5, 10), Pool(1, 2)])
def test_an_instance_with_computed_fields_is_rejected_unless_the_keys_replace_all(annotation, default):
    kind = make_dataclass("Settings", [("pool", annotation, default), ("debug", bool, False)])
    assert construct(kind, {"debug": b"on"}) == kind(default, True)
    assert construct(kind, {"pool/size": b"8", "pool/max_size": b"9"}).pool == Pool(8, 9)
    with pytest.raises(TypeError, match=r"part of pool.*default_factory=functools\.partial\(Pool, "):
        construct(kind, {"pool/size": b"8"})


def test_the_constructor_of_a_partial_runs_once():
    calls = []
    file = make_dataclass(
        "File",
        [("path", str), ("size", int, 1)],
        namespace={"__post_init__": lambda self: calls.append(self)},
    )
    kind = make_dataclass("Settings", [("db", file, field(default_factory=partial(file, "a.db")))])
    assert [construct(kind, {"db/size": b"2"}).db] == calls


def test_a_computed_mapping_that_the_keys_would_damage_is_an_error():
    @dataclass
    class Timeouts:
        limits: dict[str, int] | None = None

        def __post_init__(self):
            self.limits = {name: 1000 * s for name, s in (self.limits or {"connect": 1, "read": 2}).items()}

    assert construct(Timeouts, {"limits/connect": b"3", "limits/read": b"4"}).limits["read"] == 4000
    with pytest.raises(TypeError, match="cannot change a part of limits"):
        construct(Timeouts, {"limits/read": b"9"})


def test_keys_for_every_field_replace_a_default_with_an_empty_mapping():
    @dataclass
    class Pool:
        host: str = ""
        options: dict[str, str] = field(default_factory=dict)

        def __post_init__(self):
            self.host = self.host.lower()

    kind = make_dataclass("Settings", [("db", Pool, field(default_factory=lambda: Pool("db-1")))])
    assert construct(kind, {"db/host": b"a", "db/options/x": b"1"}) == kind(Pool("a", {"x": "1"}))
