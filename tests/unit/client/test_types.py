"""The types that a program can import, and the match between the synchronous and asynchronous classes."""

import inspect
import typing

from kvstore import client
from kvstore.client import sync


def classes_in(annotation):
    """Yields the classes that occur in a type annotation."""
    if inspect.isclass(annotation):
        yield annotation
    for part in typing.get_args(annotation):
        yield from classes_in(part)


def test_types_of_the_clients_results_can_be_imported():
    missing, pending, seen = set(), [client.Client], set()
    while pending:
        owner = pending.pop()
        seen.add(owner)
        members = [value for name, value in inspect.getmembers(owner, callable) if not name.startswith("_")]
        hints = [
            typing.get_type_hints(member).get("return") for member in members if inspect.isfunction(member)
        ]
        hints += typing.get_type_hints(owner).values()
        for cls in {part for hint in hints for part in classes_in(hint)} - seen:
            if cls.__module__.startswith("kvstore.client"):
                pending.append(cls)
                if getattr(client, cls.__name__, None) is not cls:
                    missing.add(cls)
    assert not missing
    assert {client.View, client.Change, client.Lock, client.Leader, client.Permission} < seen


def test_synchronous_classes_have_every_public_attribute_of_the_asynchronous_ones():
    sync_classes = [
        cls for _, cls in inspect.getmembers(sync, inspect.isclass) if cls.__module__ == sync.__name__
    ]
    assert len(sync_classes) == 20
    for cls in sync_classes:
        public = {name for name in dir(getattr(client, cls.__name__)) if not name.startswith("_")}
        assert public <= set(dir(cls)), cls
